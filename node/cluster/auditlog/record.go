// Package auditlog defines the format of the audit records that a node sends to its sinks, such as files and syslog,
// and verifies files of such records offline. docs/reference/audit-records.md describes both. Its API may change in any
// release.
//
// Each [Record] contains the hash of its predecessor, so records form hash chains. The changes to a cluster's
// replicated state form one chain. Key operations ("uses") form one chain for each run of a node, from start to stop.
//
// A [Verifier] detects modified and missing records. The hashes are not keyed, so anyone could rewrite or truncate a
// whole chain. A chain is therefore proven only up to its anchor, a record whose hash is known from a trusted source.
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

// Format identifies a JSON object as an audit record, and specifies the version of its fields.
const Format = "keycustodian/1"

// These are the values of Record.Kind.
const (
	KindChange = "change" // a change to the replicated state; the cluster has one chain of these
	KindUse    = "use"    // a key operation; each run of a node has its own chain of these
)

// The first and the last record in a chain of uses have these actions.
const (
	ActionStart = "node.start"
	ActionStop  = "node.stop"
)

// Record is an audit record, which is written to a sink as one line of JSON. Index is set only in changes. Run and
// the fields from Caller to Follows are set only in uses.
type Record struct {
	Format   string `json:"audit"`
	Kind     string `json:"kind"`
	Cluster  string `json:"cluster"`
	Node     string `json:"node"`            // the ID of the node that proposed the change or recorded the use
	Run      uint64 `json:"run,omitempty"`   // the node's start time in Unix milliseconds; identifies the chain
	Seq      uint64 `json:"seq"`             // the sequence number in the chain, from 1 and without gaps
	Index    uint64 `json:"index,omitempty"` // the index of the Raft log entry
	At       string `json:"at"`
	Action   string `json:"action"`
	Target   string `json:"target,omitempty"`
	Detail   string `json:"detail,omitempty"`
	Actor    string `json:"actor,omitempty"`   // the caller's fingerprint
	Caller   string `json:"caller,omitempty"`  // the kind of caller
	Name     string `json:"name,omitempty"`    // the caller's name
	Via      string `json:"via,omitempty"`     // the member that forwarded the use
	Device   string `json:"device,omitempty"`  // the member to which the use was forwarded
	Outcome  string `json:"outcome,omitempty"` // "ok", or the code of the error
	Follows  uint64 `json:"follows,omitempty"` // the node's previous run, if the action is ActionStart
	Previous string `json:"previous"`          // the Hash of the preceding record
	Hash     string `json:"hash"`
}

// FormatTime formats t for Record.At, in UTC with millisecond precision.
func FormatTime(t time.Time) string { return t.UTC().Format("2006-01-02T15:04:05.000Z") }

// FromChange converts an audit record of the replicated state to a Record.
func FromChange(cluster dkek.ClusterID, r *fsm.AuditRecord) Record {
	return Record{
		Format: Format, Kind: KindChange, Cluster: cluster.String(), Node: r.Actor.Node.String(),
		Seq: r.Seq, Index: r.Index, At: FormatTime(time.UnixMilli(r.Time)),
		Action: dottedAction(r.Action), Target: r.Target, Detail: r.Detail, Actor: r.Actor.Who.String(),
		Previous: r.Previous.String(), Hash: r.Hash.String(),
	}
}

func dottedAction(action string) string { return strings.ReplaceAll(action, " ", ".") }

// ToChange is the inverse of [FromChange]. It does not verify the hash.
func (r *Record) ToChange() (*fsm.AuditRecord, error) {
	if r.Run != 0 || r.Follows != 0 || r.Caller+r.Name+r.Via+r.Device+r.Outcome != "" {
		return nil, errors.New("the record of a change has fields that belong to a key operation")
	}
	if strings.Contains(r.Action, " ") {
		return nil, errors.New("field action contains a space")
	}
	c := &fsm.AuditRecord{
		Seq: r.Seq, Index: r.Index, Action: strings.ReplaceAll(r.Action, ".", " "), Target: r.Target, Detail: r.Detail,
	}
	var err error
	if c.Time, err = r.unixMilli(); err != nil {
		return nil, err
	}
	if !decodeHex(c.Actor.Who[:], r.Actor) || !decodeHex(c.Actor.Node[:], r.Node) ||
		!decodeHex(c.Previous[:], r.Previous) || !decodeHex(c.Hash[:], r.Hash) {
		return nil, errors.New("field actor, node, previous or hash is malformed")
	}
	return c, nil
}

// unixMilli parses r.At and returns it in Unix milliseconds.
func (r *Record) unixMilli() (int64, error) {
	at, err := time.Parse(time.RFC3339Nano, r.At)
	switch {
	case err != nil || at.Nanosecond()%int(time.Millisecond) != 0:
		return 0, errors.New("the timestamp is malformed")
	case at.IsZero(): // a node's local audit files represent the timestamp 0 as the zero time.Time
		return 0, nil
	}
	return at.UnixMilli(), nil
}

// decodeHex decodes text into dst, and reports whether it was valid hexadecimal of exactly the right length.
func decodeHex(dst []byte, text string) bool {
	if len(text) != 2*len(dst) {
		return false
	}
	_, err := hex.Decode(dst, []byte(text))
	return err == nil
}

// ParseHash parses a hash of 64 hexadecimal digits.
func ParseHash(text string) (hash dkek.Hash, ok bool) {
	ok = decodeHex(hash[:], text)
	return hash, ok
}

// UseDigest computes the hash of a record of kind [KindUse], which belongs in its Hash field.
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

var errHashMismatch = errors.New("the content does not match its hash")

// verify returns an error if the record is malformed or does not match its hash.
func (r *Record) verify() error {
	switch {
	case r.Seq == 0:
		return errors.New("the sequence number is missing")
	case r.Kind == KindChange:
		c, err := r.ToChange()
		if err == nil && c.Digest() != c.Hash {
			return errHashMismatch
		}
		return err
	case r.Kind != KindUse:
		return fmt.Errorf("unknown record kind %.20q", r.Kind)
	case r.Index != 0:
		return errors.New("the record of a key operation has fields that belong to a change")
	case r.UseDigest().String() != r.Hash:
		return errHashMismatch
	}
	return nil
}

// MarshalLine returns the record as JSON, without a trailing newline. It escapes everything except printable ASCII,
// so that user-supplied text can neither terminate the line nor be altered by a syslog daemon.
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
