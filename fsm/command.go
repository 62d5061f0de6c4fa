package fsm

import "github.com/keycustodian/keycustodian/dkek"

// CommandVersion is the newest command version that this build reads. Commands of a
// later version may be written only after a [VersionRaise], for which every member
// must be able to read it.
const CommandVersion = 13

// MaxAutoUpgradeVersion is the last command version to which a leader raises an upgraded cluster by itself. Operators
// enable later ones, since programs of older releases cannot read the cluster's backups afterwards.
const MaxAutoUpgradeVersion = 10

// CommandVersion returns the command version in force, or 0 if there is no cluster.
func (v *View) CommandVersion() uint64 {
	if cluster, ok := v.Cluster(); ok {
		return cluster.Version
	}
	return 0
}

// CommonVersion returns the newest command version that every member has reported to read, or 0 if there is no cluster.
func (v *View) CommonVersion() (version uint64) {
	for m := range v.Members() {
		if version == 0 || m.ReadsTo < version {
			version = m.ReadsTo
		}
	}
	return version
}

// Header is in every command.
type Header struct {
	Request RequestID
	// Time is the leader's, in Unix milliseconds; 0 until stamped.
	Time  int64
	Actor Actor
	// Workload is set if the actor is a login. Since version 13.
	Workload Workload
}

// Actor says who asked, as the proposing node found out.
type Actor struct {
	// Who is the fingerprint of the operator, client or node that asked.
	Who dkek.Fingerprint `cbor:"1,keyasint"`
	// Node proposed the command and vouches for Who.
	Node dkek.NodeID `cbor:"2,keyasint"`
}

// Body is one kind of command, for example *[KeyCreate].
type Body interface {
	Kind() Kind
	// apply checks everything first and writes afterwards.
	apply(t *txn) (Value, *Error)
}

// Command is a request to change the replicated state.
type Command struct {
	Header
	Body Body
}

// minVersion returns the first command version that allows the command.
func (c *Command) minVersion() uint64 { return max(bodyMinVersion(c.Body), c.Workload.minVersion()) }

// Value is the answer of an accepted command.
type Value struct {
	// Number is the version of KeyCreate, KeyRotate and the imports, the log index of a
	// Release (if repeated, of the first one), and the epoch of a ceremony that
	// opened a sharing; otherwise 0.
	Number uint64 `cbor:"1,keyasint,omitempty"`
}
