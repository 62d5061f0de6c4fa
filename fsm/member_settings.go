package fsm

import (
	"math"
	"reflect"
	"slices"
	"time"
)

// MemberSettingsSince is the first command version that has [Member.Settings].
const MemberSettingsSince = 13

// SealSourceSince is the first command version that has [MemberSettings.SealSource] and
// [MemberSettings.ScratchInMemory].
const SealSourceSince = 14

// LoopbackPortsSince is the first command version that has [MemberSettings.LoopbackPorts].
const LoopbackPortsSince = 15

// MemberSettings is the part of a node's configuration that a backup records, so that the nodes of a restore can be
// set up like the lost ones and compared with them. No node ever applies these values. A zero field means that the
// setting is absent.
//
// The type has no free text, so it cannot contain a secret, a path or the address of a webhook.
type MemberSettings struct {
	BackupEverySeconds int64 `cbor:"1,keyasint,omitempty"` // interval between scheduled backups
	BackupKeep         int64 `cbor:"2,keyasint,omitempty"` // number of backups to retain
	DrillEverySeconds  int64 `cbor:"3,keyasint,omitempty"` // interval between drills
	AuditKeepSeconds   int64 `cbor:"4,keyasint,omitempty"` // retention period of audit records

	// These are the ports that the node listens on in addition to that of [Member.Addr].
	APIPort     uint16 `cbor:"5,keyasint,omitempty"`
	TransitPort uint16 `cbor:"6,keyasint,omitempty"`
	HealthPort  uint16 `cbor:"7,keyasint,omitempty"`

	// These are the URL schemes of the node's audit sinks, the destinations to which it sends audit records. Each
	// list is sorted and has no duplicates.
	RequiredSinks   []string `cbor:"8,keyasint,omitempty"`
	BestEffortSinks []string `cbor:"9,keyasint,omitempty"`

	Scratch bool `cbor:"10,keyasint,omitempty"` // whether a scratch device is configured
	JWKS    bool `cbor:"11,keyasint,omitempty"` // whether the node may fetch the keys of JWT issuers

	// SealSource is the kind of source from which the node reads its seal secret at a start: "credential", "fd",
	// "file" or "prompt". It is empty if a host program supplies the secret, and below command version 14.
	SealSource string `cbor:"12,keyasint,omitempty"`

	// ScratchInMemory means that Scratch stands for the node's memory. It is false below command version 14.
	ScratchInMemory bool `cbor:"13,keyasint,omitempty"`

	// LoopbackPorts lists those of the three ports above that accept only connections from the node's own machine. It
	// is empty below command version 15.
	LoopbackPorts []uint16 `cbor:"14,keyasint,omitempty"`
}

// IsSealSourceKind reports whether [MemberSettings.SealSource] can record kind. Adding a kind requires a new command
// version.
func IsSealSourceKind(kind string) bool {
	return slices.Contains([]string{"credential", "fd", "file", "prompt"}, kind)
}

// sinkKinds lists the URL schemes that [MemberSettings] can record. Adding one requires a new command version.
var sinkKinds = []string{"file", "http", "https", "syslog", "syslog+tcp", "syslog+tls", "syslog+udp"}

// Equal reports whether s and other are the same settings. Either may be nil.
func (s *MemberSettings) Equal(other *MemberSettings) bool { return reflect.DeepEqual(s, other) }

// ValidSettings returns the member's settings, or nil if they are unknown or malformed. Use it for a state that was
// read from a backup, whose signer could have written any value.
func (m *Member) ValidSettings() *MemberSettings {
	if m.Settings == nil || m.Settings.validate() != nil {
		return nil
	}
	return m.Settings
}

func (s *MemberSettings) validate() *Error {
	const maxSeconds = int64(math.MaxInt64 / time.Second) // the longest time.Duration
	intervals := []int64{s.BackupEverySeconds, s.DrillEverySeconds, s.AuditKeepSeconds}
	if s.BackupKeep < 0 || slices.Min(intervals) < 0 || slices.Max(intervals) > maxSeconds {
		return refuse(BadRequest, "malformed request: a number in the member's settings is out of range")
	}
	if len(s.LoopbackPorts) > 3 {
		return refuse(BadRequest, "malformed request: the member's settings have more than three loopback ports")
	}
	if s.SealSource != "" && !IsSealSourceKind(s.SealSource) {
		return refuse(BadRequest, "malformed request: the kind of seal source is unknown")
	}
	for _, kinds := range [][]string{s.RequiredSinks, s.BestEffortSinks} {
		for i, kind := range kinds {
			if !slices.Contains(sinkKinds, kind) || (i > 0 && kind <= kinds[i-1]) {
				return refuse(BadRequest,
					"malformed request: the kinds of audit sinks must be known, sorted and distinct")
			}
		}
	}
	return nil
}

// MemberReportCausesSince is the command version from which members add machine-readable causes to the reports that
// they send each other. Below it, a member may reject a report with such a field. The reports are not replicated.
const MemberReportCausesSince = 15
