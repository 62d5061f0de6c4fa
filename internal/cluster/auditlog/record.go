// Package auditlog is the format in which audit records leave a node, and the offline check of files
// with such records. docs/reference/audit-records.md describes both.
package auditlog

import (
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"
	"unicode/utf16"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
)

// Format marks a line as a record, and is the version of its fields.
const Format = "keycustodian/1"

// Kinds of records.
const (
	KindChange = "change" // of the replicated state: one chain for the cluster
	KindUse    = "use"    // of a key: one chain for each run of a node
)

// The first and the last record in a chain of uses have these actions.
const (
	ActionStart = "node.start"
	ActionStop  = "node.stop"
)

// Record is one line in a sink.
type Record struct {
	Format   string `json:"audit"`
	Kind     string `json:"kind"`
	Cluster  string `json:"cluster"`
	Node     string `json:"node"`          // that proposed the change, or wrote the record of the use
	Run      uint64 `json:"run,omitempty"` // names the chain of uses: when the node started, in Unix milliseconds
	Seq      uint64 `json:"seq"`           // from 1, without gaps
	Index    uint64 `json:"index,omitempty"`
	At       string `json:"at"`
	Action   string `json:"action"`
	Target   string `json:"target,omitempty"`
	Detail   string `json:"detail,omitempty"`
	Actor    string `json:"actor,omitempty"`   // the caller's fingerprint
	Caller   string `json:"caller,omitempty"`  // the kind of caller; this and the fields up to Follows are of uses only
	Name     string `json:"name,omitempty"`    // of the caller
	Via      string `json:"via,omitempty"`     // the member that forwarded the use
	Device   string `json:"device,omitempty"`  // the member to which the use was forwarded
	Outcome  string `json:"outcome,omitempty"` // "ok", or the code of the error
	Follows  uint64 `json:"follows,omitempty"` // in ActionStart: the node's former run
	Previous string `json:"previous"`
	Hash     string `json:"hash"`
}

// FormatTime formats a time as records have it.
func FormatTime(t time.Time) string { return t.UTC().Format("2006-01-02T15:04:05.000Z") }

// FromChange returns the record of a change.
func FromChange(cluster dkek.ClusterID, r *fsm.AuditRecord) Record {
	return Record{
		Format: Format, Kind: KindChange, Cluster: cluster.String(), Node: r.Actor.Node.String(), Seq: r.Seq, Index: r.Index,
		At: FormatTime(time.UnixMilli(r.Time)), Action: dottedAction(r.Action), Target: r.Target, Detail: r.Detail, Actor: r.Actor.Who.String(),
		Previous: r.Previous.String(), Hash: r.Hash.String(),
	}
}

func dottedAction(action string) string { return strings.ReplaceAll(action, " ", ".") }

// ToChange returns the record as the replicated state had it. It does not check the hash.
func (r *Record) ToChange() (*fsm.AuditRecord, error) {
	if r.Run != 0 || r.Follows != 0 || r.Caller+r.Name+r.Via+r.Device+r.Outcome != "" {
		return nil, errors.New("it has fields of a use")
	}
	if strings.Contains(r.Action, " ") {
		return nil, errors.New("its action has a blank")
	}
	c := &fsm.AuditRecord{Seq: r.Seq, Index: r.Index, Action: strings.ReplaceAll(r.Action, ".", " "), Target: r.Target, Detail: r.Detail}
	var err error
	if c.Time, err = r.unixMilli(); err != nil {
		return nil, err
	}
	if !decodeHex(c.Actor.Who[:], r.Actor) || !decodeHex(c.Actor.Node[:], r.Node) || !decodeHex(c.Previous[:], r.Previous) || !decodeHex(c.Hash[:], r.Hash) {
		return nil, errors.New("its actor, node, previous or hash is malformed")
	}
	return c, nil
}

func (r *Record) unixMilli() (int64, error) {
	at, err := time.Parse(time.RFC3339Nano, r.At)
	switch {
	case err != nil || at.Nanosecond()%int(time.Millisecond) != 0:
		return 0, errors.New("its time is malformed")
	case at.IsZero(): // how a node's own audit files have the time 0
		return 0, nil
	}
	return at.UnixMilli(), nil
}

func decodeHex(dst []byte, text string) bool {
	if len(text) != 2*len(dst) {
		return false
	}
	_, err := hex.Decode(dst, []byte(text))
	return err == nil
}

// ParseHash reads the 64 hexadecimal digits of a hash.
func ParseHash(text string) (hash dkek.Hash, ok bool) {
	ok = decodeHex(hash[:], text)
	return hash, ok
}

// UseDigest computes what the Hash of a use must be.
func (r *Record) UseDigest() dkek.Hash {
	number := func(n uint64) string { return strconv.FormatUint(n, 10) }
	content := append(make([]byte, 0, 512), "keycustodian v1 use\x00"...)
	for _, field := range []string{
		r.Cluster, r.Node, number(r.Run), number(r.Seq), r.At, r.Action, r.Target, r.Detail,
		r.Actor, r.Caller, r.Name, r.Via, r.Device, r.Outcome, number(r.Follows), r.Previous,
	} {
		content = append(binary.BigEndian.AppendUint32(content, uint32(len(field))), field...)
	}
	return sha256.Sum256(content)
}

var errHashMismatch = errors.New("its content does not give its hash")

// verify returns why the record is not as a node wrote it, or nil.
func (r *Record) verify() error {
	switch {
	case r.Seq == 0:
		return errors.New("it has no number")
	case r.Kind == KindChange:
		c, err := r.ToChange()
		if err == nil && c.Digest() != c.Hash {
			return errHashMismatch
		}
		return err
	case r.Kind != KindUse:
		return fmt.Errorf("its kind %.20q is unknown", r.Kind)
	case r.Index != 0:
		return errors.New("it has fields of a change")
	case r.UseDigest().String() != r.Hash:
		return errHashMismatch
	}
	return nil
}

// MarshalLine returns the record as JSON, without a line end. It has only printable ASCII, so no text of a
// user ends the line, or is changed by a syslog daemon.
func (r *Record) MarshalLine() []byte {
	content, _ := json.Marshal(r) // strings and numbers cannot fail
	line := make([]byte, 0, len(content))
	for _, c := range string(content) {
		if c < 0x7f {
			line = append(line, byte(c))
			continue
		}
		for _, unit := range utf16.AppendRune(nil, c) {
			line = fmt.Appendf(line, `\u%04x`, unit)
		}
	}
	return line
}
