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
	"github.com/keycustodian/keycustodian/internal/cluster/auditlog"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

const (
	// MethodRecords asks a member for records of changes. Nodes of earlier versions lack it.
	MethodRecords = "audit.records"
	// maxRange is how many records one call asks for. It divides segmentSize, so they are in one file.
	maxRange = 250

	fetchTimeout  = 5 * time.Second
	gapRetryDelay = 10 * time.Second
)

// Range names records of changes by their numbers.
type Range struct {
	First uint64 `cbor:"1,keyasint"`
	Last  uint64 `cbor:"2,keyasint"`
}

// RecordsResponse are those of a Range that a member has, ascending.
type RecordsResponse struct {
	Records []*fsm.AuditRecord `cbor:"1,keyasint,omitempty"`
}

// member is another member that can be asked for records.
type member struct {
	name  string
	fetch func(context.Context, Range) (RecordsResponse, error)
}

func (s *Sinks) otherMembers() (members []member) {
	for _, m := range local.SortedMembers(s.node.View()) {
		if m.ID != s.node.ID() {
			members = append(members, member{m.Name, func(ctx context.Context, q Range) (a RecordsResponse, err error) {
				err = s.node.CallMember(ctx, m.ID, MethodRecords, q, &a)
				return a, err
			}})
		}
	}
	return members
}

// handleRecords is called at every node, with or without sinks of its own.
func (a *FileStore) handleRecords(_ context.Context, _ *fsm.Member, q Range) (RecordsResponse, error) {
	if q.First == 0 || q.Last < q.First || q.Last-q.First >= maxRange {
		return RecordsResponse{}, local.BadRequest("want 1 to %d audit records", maxRange)
	}
	if a.Node.StateMayBeIncomplete() {
		return RecordsResponse{}, local.ErrCatchingUp // it may have them in a moment
	}
	return RecordsResponse{a.readRange(a.Node.View(), q)}, nil
}

// readRange returns the records that this node has in its state, and before those in the file of q.First.
func (a *FileStore) readRange(state history, q Range) []*fsm.AuditRecord {
	var older, newer []*fsm.AuditRecord
	for r := range state.Audit(q.First) {
		if r.Seq > q.Last {
			break
		}
		newer = append(newer, r)
	}
	if len(newer) > 0 {
		q.Last = newer[0].Seq - 1
	}
	if q.Last < q.First {
		return newer
	}
	content, _ := a.Node.Files().Read(segmentFile((q.First - 1) / segmentSize)) // a node that was away lacks files
	for line := range strings.Lines(string(content)) {
		for found := range auditlog.ParseLine([]byte(line)) {
			if r, err := found.ToChange(); err == nil && q.First <= r.Seq && r.Seq <= q.Last && len(older) < maxRange {
				older = append(older, r)
			}
		}
	}
	return append(older, newer...)
}

// verifiedSuffix returns the longest end of records that leads to the record with this number and hash, and
// does not begin before q.First.
func verifiedSuffix(records []*fsm.AuditRecord, q Range, hash dkek.Hash) []*fsm.AuditRecord {
	begin := len(records)
	for seq := q.Last; begin > 0 && seq >= q.First; seq-- {
		r := records[begin-1]
		if r == nil || r.Seq != seq || r.Hash != hash || r.Digest() != hash {
			break
		}
		begin, hash = begin-1, r.Previous
	}
	return records[begin:]
}

// fillGaps sends a sink the records that the state forgot before the sink had them. No operation waits
// for that. It goes backwards, because a record's hash proves the records before it.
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
		stuck := true
		for _, g := range gaps {
			if err := s.fillGapEnd(ctx, o, g); err != nil {
				gapErr = fmt.Errorf("records %d to %d: %w", g.After+1, g.Last, err)
			} else {
				stuck = false
			}
		}
		s.mu.Lock()
		o.gapErr = gapErr
		s.mu.Unlock()
		if stuck {
			wait.Sleep(ctx, gapRetryDelay)
		}
	}
}

// fillGapEnd sends the last records of a gap, or gives them up if no member has them.
func (s *Sinks) fillGapEnd(ctx context.Context, o *outlet, g gap) error {
	q := Range{First: max(g.After, (g.Last-1)/maxRange*maxRange) + 1, Last: g.Last}
	records, err := s.fetch(ctx, q, g.Hash)
	if err != nil {
		return err
	}
	rest, lost := gap{After: g.After, Last: q.First - 1}, q.Last-q.First+1
	if len(records) > 0 {
		lines := make([][]byte, len(records))
		for i, r := range records {
			record := auditlog.FromChange(s.source.cluster, r)
			lines[i] = record.MarshalLine()
		}
		if err := s.sendAll(ctx, o, lines); err != nil {
			return err
		}
		rest.Last, rest.Hash, lost = records[0].Seq-1, records[0].Previous, 0
	} else {
		s.node.Logger().Error("audit: records are lost for a sink: no member has them so that the chain proves them",
			"sink", o.Name, "first", q.First, "last", q.Last)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	i := slices.Index(o.Gaps, g)
	if i < 0 {
		return nil // a restore came in between
	}
	if o.Gaps[i] = rest; rest.Last == rest.After {
		o.Gaps = slices.Delete(o.Gaps, i, i+1)
	}
	o.lost, s.dirty = o.lost+lost, true
	s.delivered.Broadcast()
	return nil
}

// fetch returns the last records of a range, from this node or from another member. hash is that of the
// very last one. It returns none and no error if all members have answered that they have none. Without a
// hash only this node's own files count.
func (s *Sinks) fetch(ctx context.Context, q Range, hash dkek.Hash) ([]*fsm.AuditRecord, error) {
	state := s.source.state()
	own := (&FileStore{Node: s.node}).readRange(state, q)
	hashUnknown := hash == dkek.Hash{}
	if hashUnknown && len(own) > 0 {
		hash = own[len(own)-1].Hash
	}
	if own = verifiedSuffix(own, q, hash); len(own) > 0 || hashUnknown {
		return own, nil
	}
	if s.source.isCatchingUp() {
		return nil, errors.New("this node has yet to catch up with its cluster")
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
		return nil, fmt.Errorf("the members that may have them do not answer, or are of an earlier version: %s", strings.Join(unavailable, ", "))
	}
	return nil, nil
}
