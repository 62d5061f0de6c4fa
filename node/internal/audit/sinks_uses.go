package audit

import (
	"cmp"
	"context"
	"slices"
	"strconv"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/auditlog"
	"github.com/keycustodian/keycustodian/internal/text/subject"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/text"
)

// maxBacklog is how many records of uses wait for a sink: about 25 MiB.
const maxBacklog = 50_000

// useChain is the chain of this node's uses since its start, and the lines that a sink still lacks.
type useChain struct {
	run, seq uint64
	head     dkek.Hash
	ended    bool // the last record is that of the stop

	backlog     [][]byte
	dropped     uint64 // lines before the backlog; a line's position counts them too
	carriedOver uint64 // lines at the first positions that are from before the start
}

// end returns the position after the last line.
func (u *useChain) end() uint64 { return u.dropped + uint64(len(u.backlog)) }

// dropBefore frees the lines before a position.
func (u *useChain) dropBefore(position uint64) {
	count := position - u.dropped
	clear(u.backlog[:count])
	u.backlog, u.dropped = u.backlog[count:], position
}

// RecordOperations implements local.AuditSinks.
func (s *Sinks) RecordOperations(ctx context.Context, uses ...local.AuditedOperation) error {
	origin := formatOrigin(local.OriginFromContext(ctx))
	s.mu.Lock()
	begin, recorded := s.uses.end(), true
	for _, use := range uses {
		recorded = s.addUse(use, origin) && recorded
	}
	end := s.uses.end()
	s.mu.Unlock()
	switch {
	case !slices.ContainsFunc(s.outlets, func(o *outlet) bool { return o.Required }):
		return nil
	case !recorded:
		return local.ErrAuditSink
	case end == begin: // all were only counted
		return nil
	}
	return s.awaitRequired(ctx, func(o *outlet) bool { return o.usesSent >= end })
}

// addUse makes the record of a use, or counts a refusal that repeats an earlier one. It returns false if it cannot.
func (s *Sinks) addUse(use local.AuditedOperation, origin string) bool {
	r := auditlog.Record{
		Action: "key." + use.Verb.String(), Target: use.Key, Caller: use.Caller.Kind.String(), Name: use.Caller.Name,
		Via: use.ForwardedBy, Device: use.ForwardedTo, Outcome: cmp.Or(string(use.Outcome), "ok"),
	}
	if use.IsLogin {
		r.Action, r.Target = "client.login", use.Caller.Name
	}
	if f := use.FetchedFile; f != nil {
		r.Action, r.Target = f.Action, f.Owner
		detail := subject.Append(nil, subject.Attr{Name: "ceremony", Value: f.Ceremony.String()})
		r.Detail = string(subject.Append(detail, subject.Attr{Name: "file", Value: dkek.Hash(f.SHA256).String()}))
	}
	if use.BackupIndex != 0 {
		r.Action, r.Target = "backup.fetch", strconv.FormatUint(use.BackupIndex, 10)
	}
	if use.Caller.Fingerprint != (dkek.Fingerprint{}) {
		r.Actor = use.Caller.Fingerprint.String()
	}
	if !s.uses.ended && isRefusal(use.Outcome) && s.countRefusal(r) {
		return true
	}
	if use.Reason != "" { // only now, or each other reason would make a refusal a new one
		r.Detail = string(subject.Append(nil, subject.Attr{Name: "reason", Value: text.Truncate(api.OneLine(use.Reason), fsm.MaxReasonLen)}))
	}
	r.Detail += origin
	canRecord := !s.uses.ended && s.ensureCapacity()
	if canRecord {
		s.appendRecord(r)
	}
	return canRecord
}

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

// ensureCapacity drops the oldest line of a full backlog. It returns false if a required sink lacks that line.
func (s *Sinks) ensureCapacity() bool {
	u := &s.uses
	if len(u.backlog) < maxBacklog {
		return true
	}
	for _, o := range s.outlets {
		if o.Required && o.usesSent == u.dropped {
			return false
		}
	}
	for _, o := range s.outlets {
		if o.usesSent == u.dropped {
			o.usesSent++
			o.lost++
		}
	}
	u.dropBefore(u.dropped + 1)
	return true
}

// appendRecord makes a record the next one of the chain, and wakes the outlets.
func (s *Sinks) appendRecord(r auditlog.Record) {
	u := &s.uses
	u.seq++
	r.Format, r.Kind, r.Cluster, r.Node = auditlog.Format, auditlog.KindUse, s.source.cluster.String(), s.node.ID().String()
	r.Run, r.Seq, r.At, r.Previous = u.run, u.seq, auditlog.FormatTime(s.node.Now()), u.head.String()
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

// beginRun begins the chain of this run. Its first record continues the last one of the former run, if
// that has ended in order. It also shows at once whether the sinks work.
func (s *Sinks) beginRun(previous progressFile) {
	s.uses.run = max(uint64(max(s.node.Now().UnixMilli(), 0)), previous.Run+1)
	s.uses.head = previous.Head
	s.appendRecord(auditlog.Record{Action: auditlog.ActionStart, Target: s.node.Name(), Follows: previous.Run})
}

// endRun ends the chain, and returns the position after it.
func (s *Sinks) endRun() uint64 {
	if s.refusals.timer != nil {
		s.refusals.timer.Stop()
		s.recordCounts()
	}
	s.appendRecord(auditlog.Record{Action: auditlog.ActionStop, Target: s.node.Name()})
	s.uses.ended = true
	return s.uses.end()
}

// markUsesDelivered notes that a sink has the lines from one position up to another.
func (s *Sinks) markUsesDelivered(o *outlet, from, to uint64) {
	o.lost -= min(o.usesSent, to) - from // ensureCapacity has counted lines that were under way
	o.usesSent = max(o.usesSent, to)
	s.dirty = s.dirty || from < s.uses.carriedOver
	s.dropDelivered()
}

func (s *Sinks) dropDelivered() {
	oldest := s.uses.end()
	for _, o := range s.outlets {
		oldest = min(oldest, o.usesSent)
	}
	s.uses.dropBefore(oldest)
}
