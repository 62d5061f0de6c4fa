// Package audit stores a node's audit records on disk and delivers them to external destinations,
// called sinks. docs/reference/audit-records.md describes the guarantees.
//
// There are two kinds of record, each in its own hash chain:
//
//   - A change record describes a command that was applied to the replicated state. It is identical
//     on all members. The state retains only the most recent records and evicts the rest.
//   - A use record describes a key operation, a login or a download on this node. It is not
//     replicated. Each run of the node, from start to stop, has its own chain.
//
// Start with [FileStore], which writes change records to disk before they are evicted, and [Sinks],
// which delivers both kinds. A sink can receive a record more than once. If a sink is configured as
// required, operations wait for it to accept their records, and fail if it does not.
package audit

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// segmentSize is the number of consecutive records in a segment, which is stored as one file. It is much
// smaller than fsm.MaxAuditRecords, so that a running node writes a record long before it is evicted.
const segmentSize = 1000

const auditDir = "audit"

// writeInterval is how often a node checks for records to write to disk. It allows several checks in
// the time that the state needs to evict one segment.
const writeInterval = 500 * time.Millisecond

// segmentOf returns the segment that contains record seq. Records are numbered from 1, and segments from 0.
func segmentOf(seq uint64) uint64 { return (seq - 1) / segmentSize }

// segmentRange returns the sequence numbers of the first and last records of a segment.
func segmentRange(segment uint64) Range {
	return Range{First: segment*segmentSize + 1, Last: (segment + 1) * segmentSize}
}

// segmentFile returns the file name of a segment. The names sort in numerical order.
func segmentFile(segment uint64) string { return fmt.Sprintf("%s/%012d", auditDir, segment) }

// A FileStore stores change records on this node's disk, so that they outlive their eviction from the state.
type FileStore struct {
	Node      *local.Node
	Retention time.Duration // how long a file is retained after its newest record; 0 means for ever
	Sinks     *Sinks        // if not nil, a file is also retained until all sinks have its records
}

// Start registers the handler for [MethodRecords], the RPC with which other members fetch records. It also
// starts a goroutine that writes each segment once it is complete and deletes expired files.
func (a *FileStore) Start() {
	local.Handle(a.Node, MethodRecords, a.handleRecords)
	a.Node.Go(a.maintain)
}

// maintain writes and expires segment files until ctx is done. It polls, because watching the state
// would wake it for every command.
func (a *FileStore) maintain(ctx context.Context) {
	n := a.Node
	written := map[string]bool{}
	if names, err := n.Files().List(auditDir); err == nil {
		for _, name := range names {
			written[name] = true
		}
	}
	tick := wait.AfterAligned(writeInterval)
	var lastExpiry time.Time
	head := n.View().Head()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick:
			tick = wait.AfterAligned(writeInterval)
		}
		view := n.View()
		var err error
		if hasDiscarded(view, head) { // the log has delivered a restored state
			err = ArchiveDiscardedRecords(n.Files(), view, view.Incarnation())
			firstDiscarded := segmentFile(segmentOf(view.Head().Seq + 1))
			maps.DeleteFunc(written, func(name string, _ bool) bool { return name >= firstDiscarded })
		}
		if err == nil {
			head, err = view.Head(), a.writeSegments(view, written)
		}
		if err != nil {
			n.Logger().Error("audit: cannot write records to disk, will retry; "+
				"check the data directory's free space and permissions", "reason", err)
		}
		// After a restart, the state may be stale until a quorum has confirmed it.
		if a.Retention > 0 && n.ConfirmedSinceStart() && time.Since(lastExpiry) >= expireInterval {
			lastExpiry = time.Now()
			// Use the earlier of local time and log time, so that a jump of the local clock alone deletes nothing.
			now := min(n.Now().UnixMilli(), n.View().Time())
			if err := a.expire(n.View(), time.UnixMilli(now)); err != nil {
				n.Logger().Warn("audit: cannot delete expired records, will retry", "reason", err)
			}
		}
	}
}

// hasDiscarded reports whether view is of a later incarnation than head, and does not continue its history.
func hasDiscarded(view *fsm.View, head fsm.Head) bool {
	if head.Seq == 0 || view.Incarnation() <= head.Incarnation {
		return false
	}
	for record := range view.Audit(head.Seq) {
		return record.Seq == head.Seq && record.Hash != head.Hash // an evicted record proves nothing
	}
	return true
}

// writeSegments writes each complete segment in view that is not in written, and adds its file name there.
func (a *FileStore) writeSegments(view *fsm.View, written map[string]bool) error {
	newestSeq, _ := view.AuditHead()
	oldestSeq := uint64(1)
	for r := range view.Audit(0) { // starts at the oldest record that has not been evicted
		oldestSeq = r.Seq
		break
	}

	// Round up to the first segment from which no record has been evicted.
	firstSegment := segmentOf(oldestSeq + segmentSize - 1)
	for segment := firstSegment; segmentRange(segment).Last <= newestSeq; segment++ {
		name := segmentFile(segment)
		if written[name] {
			continue
		}
		var content bytes.Buffer
		lines := json.NewEncoder(&content)
		bounds := segmentRange(segment)
		for r := range view.Audit(bounds.First) {
			if r.Seq > bounds.Last {
				break
			}
			if err := lines.Encode(auditLine{RecordToWire(r), r.Previous.String()}); err != nil {
				return err
			}
		}
		if err := a.Node.Files().Write(name, content.Bytes()); err != nil {
			return err
		}
		written[name] = true
	}
	return nil
}

// auditLine is one line of an audit file.
type auditLine struct {
	api.AuditRecord
	Previous string `json:"previous"` // the hash of the preceding record
}

// RecordToWire converts an audit record of the state to its form in the API.
func RecordToWire(r *fsm.AuditRecord) api.AuditRecord {
	return api.AuditRecord{
		Seq: r.Seq, Index: r.Index, At: local.FromLogTime(r.Time),
		Actor: r.Actor.Who.String(), Node: r.Actor.Node.String(),
		Action: strings.ReplaceAll(r.Action, " ", "."), Target: r.Target, Detail: r.Detail, Hash: r.Hash.String(),
	}
}

// ArchiveDiscardedRecords moves the files that contain records beyond the end of a restored state to the
// directory audit-before-<incarnation>, because the state will reuse their sequence numbers.
func ArchiveDiscardedRecords(files datadir.Files, view *fsm.View, incarnation uint64) error {
	newestSeq, _ := view.AuditHead()
	names, err := files.List(auditDir)
	if err != nil {
		return fmt.Errorf("audit: %w", err)
	}
	firstDiscarded, _ := slices.BinarySearch(names, segmentFile(segmentOf(newestSeq+1)))
	for _, name := range names[firstDiscarded:] {
		content, err := files.Read(name)
		if err != nil {
			return fmt.Errorf("audit: %w", err)
		}
		archivedName := fmt.Sprintf("%s-before-%d%s", auditDir, incarnation, strings.TrimPrefix(name, auditDir))
		if err := files.Write(archivedName, content); err != nil {
			return fmt.Errorf("audit: %w", err)
		}
		if err := files.Remove(name); err != nil {
			return fmt.Errorf("audit: %w", err)
		}
	}
	return nil
}
