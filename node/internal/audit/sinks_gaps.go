package audit

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/auditlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Every change to the replicated state has a numbered audit record, which contains the hash of its
// predecessor. The node delivers these change records to external destinations, called sinks, and tracks
// each sink's progress in an outlet. The state evicts old records, which then remain only in the members'
// segment files, with segmentSize consecutive records in each.
//
// A gap g is the range of records from g.After+1 to g.Last that were evicted before a sink received them,
// for example while the sink or the node was down. This file fills gaps from the node's own files and from
// other members. It verifies the records against g.Hash, the hash of record g.Last.

const (
	// MethodRecords is the RPC that fetches change records from a member.
	MethodRecords = "audit.records"
	// maxRange is the maximum number of records in one request. It divides segmentSize, so that an
	// aligned range lies within one file.
	maxRange = 250

	fetchTimeout  = 5 * time.Second
	gapRetryDelay = 10 * time.Second
)

// A Range is an inclusive range of sequence numbers of change records.
type Range struct {
	First uint64 `cbor:"1,keyasint"`
	Last  uint64 `cbor:"2,keyasint"`
}

// A RecordsResponse contains the records that a member has in a requested Range, in ascending order.
type RecordsResponse struct {
	Records []*fsm.AuditRecord `cbor:"1,keyasint,omitempty"`
}

// A member is another node from which records can be fetched.
type member struct {
	name  string
	fetch func(context.Context, Range) (RecordsResponse, error)
}

func (s *Sinks) otherMembers() (members []member) {
	for _, m := range local.SortedMembers(s.node.View()) {
		if m.ID == s.node.ID() {
			continue
		}
		fetch := func(ctx context.Context, wanted Range) (response RecordsResponse, err error) {
			err = s.node.CallMember(ctx, m.ID, MethodRecords, wanted, &response)
			return response, err
		}
		members = append(members, member{name: m.Name, fetch: fetch})
	}
	return members
}

// handleRecords serves [MethodRecords]. It is registered even on a node that has no sinks.
func (a *FileStore) handleRecords(_ context.Context, _ *fsm.Member, q Range) (RecordsResponse, error) {
	if q.First == 0 || q.Last < q.First || q.Last-q.First >= maxRange {
		return RecordsResponse{}, local.BadRequest(
			"malformed request: the requested range must contain 1 to %d audit records", maxRange)
	}
	if a.Node.StateMayBeIncomplete() {
		// The caller declares records lost if no member returns them. An error makes it retry later instead.
		return RecordsResponse{}, local.ErrCatchingUp
	}
	return RecordsResponse{a.readRange(a.Node.View(), q)}, nil
}

// readRange returns this node's records in q, in ascending order. For evicted records, it reads only the
// segment file that contains q.First.
func (a *FileStore) readRange(state history, q Range) []*fsm.AuditRecord {
	var fromFile, fromState []*fsm.AuditRecord
	for r := range state.Audit(q.First) {
		if r.Seq > q.Last {
			break
		}
		fromState = append(fromState, r)
	}
	evicted := q
	if len(fromState) > 0 {
		evicted.Last = fromState[0].Seq - 1
	}
	if evicted.Last < evicted.First {
		return fromState
	}
	content, _ := a.Node.Files().Read(segmentFile(segmentOf(evicted.First))) // missing if the node was down
	for line := range strings.Lines(string(content)) {
		for parsed := range auditlog.ParseLine([]byte(line)) {
			r, err := parsed.ToChange()
			if err != nil {
				continue
			}
			if evicted.First <= r.Seq && r.Seq <= evicted.Last && len(fromFile) < maxRange {
				fromFile = append(fromFile, r)
			}
		}
	}
	return append(fromFile, fromState...)
}

// verifiedSuffix returns the longest suffix of records that lies within q and forms a valid hash chain
// ending in record q.Last, whose hash must equal hash.
func verifiedSuffix(records []*fsm.AuditRecord, q Range, hash dkek.Hash) []*fsm.AuditRecord {
	begin := len(records)
	for seq := q.Last; begin > 0 && seq >= q.First; seq-- {
		r := records[begin-1]
		if r == nil || r.Seq != seq {
			break
		}
		// Hash is only the record's claim. Digest computes the hash from its content.
		if r.Hash != hash || r.Digest() != hash {
			break
		}
		begin--
		hash = r.Previous
	}
	return records[begin:]
}

// fillGaps delivers the records in a sink's gaps in the background, until ctx is done. It fills each gap
// from the end, because a verified record contains the hash that authenticates its predecessor.
func (s *Sinks) fillGaps(ctx context.Context, o *outlet) {
	for ctx.Err() == nil {
		s.mu.Lock()
		gaps := slices.Clone(o.Gaps)
		s.mu.Unlock()
		if len(gaps) == 0 {
			select {
			case <-ctx.Done():
			case <-o.gapFound:
			}
			continue
		}
		var gapErr error
		madeProgress := false
		for _, g := range gaps {
			if err := s.fillGapEnd(ctx, o, g); err != nil {
				gapErr = fmt.Errorf("records %d to %d: %w", g.After+1, g.Last, err)
			} else {
				madeProgress = true
			}
		}
		s.mu.Lock()
		o.gapErr = gapErr
		s.mu.Unlock()
		if !madeProgress {
			wait.Sleep(ctx, gapRetryDelay)
		}
	}
}

// fillGapEnd sends up to maxRange records from the end of g, and shrinks or removes the gap. If no
// verifiable copy of the records exists, it counts them as lost instead.
func (s *Sinks) fillGapEnd(ctx context.Context, o *outlet, g gap) error {
	// Start after a multiple of maxRange, so that the range lies within one segment file.
	boundary := (g.Last - 1) / maxRange * maxRange
	wanted := Range{First: max(g.After, boundary) + 1, Last: g.Last}
	records, err := s.fetch(ctx, wanted, g.Hash)
	if err != nil {
		return err
	}
	if len(records) == 0 {
		s.node.Logger().Error("audit: a sink will never receive some records, "+
			"because no member has a verifiable copy; keep this message to explain the gap to auditors",
			"sink", o.Name, "first", wanted.First, "last", wanted.Last)
		// remaining.Hash stays zero: it would have come from the Previous field of the lost record wanted.First.
		remaining := gap{After: g.After, Last: wanted.First - 1}
		lost := wanted.Last - wanted.First + 1
		s.shrinkGap(o, g, remaining, lost)
		return nil
	}

	lines := make([][]byte, len(records))
	for i, r := range records {
		record := auditlog.FromChange(s.source.cluster, r)
		lines[i] = record.MarshalLine()
	}
	if err := s.sendAll(ctx, o, lines); err != nil {
		return err
	}
	remaining := gap{After: g.After, Last: records[0].Seq - 1, Hash: records[0].Previous}
	s.shrinkGap(o, g, remaining, 0 /* lost */)
	return nil
}

// shrinkGap replaces a sink's gap g with remaining, or removes it if remaining is empty. It adds lost to the
// sink's count of undeliverable records.
func (s *Sinks) shrinkGap(o *outlet, g, remaining gap, lost uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.Index(o.Gaps, g)
	if i < 0 {
		return // a restore removed the gap in the meantime
	}
	o.Gaps[i] = remaining
	if remaining.Last == remaining.After {
		o.Gaps = slices.Delete(o.Gaps, i, i+1)
	}
	o.lost += lost
	s.progressDirty = true
	s.deliveryChanged.Broadcast()
}

// fetch returns a verified suffix of the records in q, from this node or else from another member. It
// returns no records and no error if every member has responded and none has such a suffix.
//
// hash is the hash of record q.Last, or zero if the following record is lost. Without the hash, the records
// of other members cannot be verified, so only this node's own are used.
func (s *Sinks) fetch(ctx context.Context, q Range, hash dkek.Hash) ([]*fsm.AuditRecord, error) {
	state := s.source.state()
	own := (&FileStore{Node: s.node}).readRange(state, q)
	hashUnknown := hash == dkek.Hash{}
	if hashUnknown && len(own) > 0 {
		hash = own[len(own)-1].Hash // this node trusts its own files
	}
	own = verifiedSuffix(own, q, hash)
	if len(own) > 0 || hashUnknown {
		return own, nil
	}

	// With an incomplete list of members, the records could wrongly be declared lost.
	if s.source.isCatchingUp() {
		return nil, errors.New("this node has yet to catch up with its cluster, will retry")
	}
	var unavailable []string
	for _, m := range s.source.members() {
		callCtx, cancel := context.WithTimeout(ctx, s.node.ScaleTimeout(fetchTimeout))
		response, err := m.fetch(callCtx, q)
		cancel()
		if err != nil {
			unavailable = append(unavailable, m.name)
		} else if records := verifiedSuffix(response.Records, q, hash); len(records) > 0 {
			return records, nil
		}
	}
	if len(unavailable) > 0 {
		return nil, fmt.Errorf("will retry; the members that may have the records do not respond: %s",
			strings.Join(unavailable, ", "))
	}
	return nil, nil
}
