package audit

import (
	"cmp"
	"context"
	"slices"
	"strconv"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// This file creates use records, the audit records of key operations, logins and downloads, and queues
// them for the sinks (external destinations). Each sink has an outlet, whose field nextUsePos is the position
// of the next record to send. If a sink is required, an operation fails unless that sink accepts its
// record. Any other sink loses records if it falls too far behind.

// maxBacklog limits the number of use records that are queued for delivery. They occupy about 25 MiB.
const maxBacklog = 50_000

// A useChain is the hash chain of use records for the current run of the node, from its start to its stop.
// It also holds the queue of the records that some sink has not received. A record's position is dropped
// plus its index in backlog, and so does not change when older records are removed.
type useChain struct {
	run, seq uint64    // the ID of the run, and the sequence number of its last record
	head     dkek.Hash // the hash of the last record
	ended    bool      // the final record, for the node's stop, has been appended

	backlog     [][]byte // the queued records, each encoded as one line
	dropped     uint64   // the number of lines removed from the front of backlog
	carriedOver uint64   // the number of lines loaded from previous runs, which have the first positions
}

// end returns the position after the last line.
func (u *useChain) end() uint64 { return u.dropped + uint64(len(u.backlog)) }

// dropBefore frees the lines before a position.
func (u *useChain) dropBefore(position uint64) {
	count := position - u.dropped
	clear(u.backlog[:count])
	u.backlog, u.dropped = u.backlog[count:], position
}

// RecordOperations queues a record of each operation, and waits until every required sink has accepted
// them. It implements [local.AuditSinks].
func (s *Sinks) RecordOperations(ctx context.Context, uses ...local.AuditedOperation) error {
	origin := formatOrigin(local.OriginFromContext(ctx))
	s.mu.Lock()
	begin := s.uses.end()
	allRecorded := true
	for _, use := range uses {
		recorded := s.addUse(use, origin)
		allRecorded = allRecorded && recorded
	}
	end := s.uses.end()
	s.mu.Unlock()
	switch {
	case !slices.ContainsFunc(s.outlets, func(o *outlet) bool { return o.Required }):
		return nil
	case !allRecorded:
		return local.ErrAuditSink
	case end == begin: // repeated refusals were only counted, so there is nothing to wait for
		return nil
	}
	return s.awaitRequired(ctx, func(o *outlet) bool { return o.nextUsePos >= end })
}

// newUseRecord returns the record of an operation, without the details that differ between repetitions.
func newUseRecord(use local.AuditedOperation) auditlog.Record {
	r := auditlog.Record{
		Action: "key." + use.Verb.String(), Target: use.Key, Caller: use.Caller.Kind.String(), Name: use.Caller.Name,
		Via: use.ForwardedBy, Device: use.ForwardedTo, Outcome: cmp.Or(string(use.Outcome), "ok"),
	}
	// Logins and downloads involve no key, so they have their own actions and targets.
	if use.IsLogin {
		r.Action, r.Target = "client.login", use.Caller.Name
	}
	if f := use.FetchedFile; f != nil {
		r.Action, r.Target = f.Action, f.Owner
		detail := subject.Append(nil, subject.Attr{Name: "ceremony", Value: f.Ceremony.String()})
		r.Detail = string(subject.Append(detail, subject.Attr{Name: "file", Value: dkek.Hash(f.SHA256).String()}))
	}
	if use.BackupIndex != 0 { // a backup was downloaded, and is identified by its log index
		r.Action, r.Target = "backup.fetch", strconv.FormatUint(use.BackupIndex, 10)
	}
	if use.Caller.Fingerprint != (dkek.Fingerprint{}) {
		r.Actor = use.Caller.Fingerprint.String()
	}
	return r
}

// addUse appends a record for an operation. If the same operation was recently refused and is now refused
// again, it is only counted, so that a client cannot flood the sinks. addUse returns false if the run has
// ended or the backlog has no capacity. The caller must hold s.mu.
func (s *Sinks) addUse(use local.AuditedOperation, origin string) bool {
	if s.uses.ended {
		return false
	}
	r := newUseRecord(use)
	if isRefusal(use.Outcome) {
		isRepeat := s.countRefusal(r)
		if isRepeat {
			return true
		}
	}

	// The reason is free text from the client. Add it only after counting, or the client could make each
	// refusal distinct by varying it.
	if use.Reason != "" {
		r.Detail = string(subject.Append(nil,
			subject.Attr{Name: "reason", Value: text.Truncate(api.OneLine(use.Reason), fsm.MaxReasonLen)}))
	}
	r.Detail += origin
	hasCapacity := s.ensureCapacity()
	if hasCapacity {
		s.appendRecord(r)
	}
	return hasCapacity
}

// formatOrigin formats the origin of a request as attributes for a record's Detail field.
func formatOrigin(o local.Origin) string {
	var detail []byte
	for _, f := range []subject.Attr{
		{Name: "auth", Value: o.Auth}, {Name: "source", Value: o.Source}, {Name: "subject", Value: o.Subject},
	} {
		if f.Value != "" {
			f.Value = text.Truncate(api.OneLine(f.Value), fsm.MaxReasonLen)
			detail = subject.Append(detail, f)
		}
	}
	return string(detail)
}

// ensureCapacity drops the oldest line if the backlog is full, and counts it as lost for the sinks that
// have not received it. If one of them is required, it returns false instead. The caller must hold s.mu.
func (s *Sinks) ensureCapacity() bool {
	u := &s.uses
	if len(u.backlog) < maxBacklog {
		return true
	}
	// u.dropped is also the position of the oldest queued line.
	for _, o := range s.outlets {
		if o.Required && o.nextUsePos == u.dropped {
			return false
		}
	}
	for _, o := range s.outlets {
		if o.nextUsePos == u.dropped {
			o.nextUsePos++
			o.lost++
		}
	}
	u.dropBefore(u.dropped + 1)
	return true
}

// appendRecord links r into the hash chain, queues it, and wakes the outlets. The caller must hold s.mu.
func (s *Sinks) appendRecord(r auditlog.Record) {
	u := &s.uses
	u.seq++
	r.Format, r.Kind = auditlog.Format, auditlog.KindUse
	r.Cluster, r.Node = s.source.cluster.String(), s.node.ID().String()
	r.Run, r.Seq = u.run, u.seq
	r.At = auditlog.FormatTime(s.node.Now())
	r.Previous = u.head.String()
	u.head = r.UseDigest()
	r.Hash = u.head.String()
	u.backlog = append(u.backlog, r.MarshalLine())
	for _, o := range s.outlets {
		notify(o.wake)
	}
}

func notify(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// beginRun appends the start record of this run, which links to the last record of the previous run if
// that run stopped cleanly. Its delivery also tests the sinks immediately. The caller must hold s.mu.
func (s *Sinks) beginRun(previous progressFile) {
	// The run ID is the start time, but must increase even if the clock was set back.
	s.uses.run = max(uint64(max(s.node.Now().UnixMilli(), 0)), previous.Run+1)
	s.uses.head = previous.Head
	s.appendRecord(auditlog.Record{Action: auditlog.ActionStart, Target: s.node.Name(), Follows: previous.Run})
}

// endRun appends the pending refusal counts and the stop record, and returns the position after them.
// The caller must hold s.mu.
func (s *Sinks) endRun() uint64 {
	if s.refusals.timer != nil {
		s.refusals.timer.Stop()
		s.recordCounts()
	}
	s.appendRecord(auditlog.Record{Action: auditlog.ActionStop, Target: s.node.Name()})
	s.uses.ended = true
	return s.uses.end()
}

// markUsesDelivered records that a sink has accepted the lines at the positions [from, to).
// The caller must hold s.mu.
func (s *Sinks) markUsesDelivered(o *outlet, from, to uint64) {
	// If the backlog overflowed while the lines were in flight, ensureCapacity has advanced nextUsePos past
	// some of them and counted them as lost. They have arrived after all.
	wronglyCounted := min(o.nextUsePos, to) - from
	o.lost -= wronglyCounted
	o.nextUsePos = max(o.nextUsePos, to)
	// Only the lines from previous runs are on disk, so only their delivery changes the saved progress.
	if from < s.uses.carriedOver {
		s.progressDirty = true
	}
	s.dropDelivered()
}

// dropDelivered frees the lines that no sink still needs. The caller must hold s.mu.
func (s *Sinks) dropDelivered() {
	oldest := s.uses.end()
	for _, o := range s.outlets {
		oldest = min(oldest, o.nextUsePos)
	}
	s.uses.dropBefore(oldest)
}
