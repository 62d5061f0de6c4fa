// Package audit keeps the audit records that the replicated state has forgotten, and sends all records
// to the node's sinks. docs/tasks/audit.md has the guarantee.
package audit

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// segmentSize is how many audit records one file holds. It is small compared with
// fsm.MaxAuditRecords, so that a running node writes a record long before the state forgets it.
const segmentSize = 1000

const auditDir = "audit"

// writeInterval is how often a node looks for records to write to disk. It looks several times in
// the time in which the state could forget a file's worth.
const writeInterval = 500 * time.Millisecond

// segmentFile names the file that holds records segment*segmentSize+1 and the
// following ones.
func segmentFile(segment uint64) string { return fmt.Sprintf("%s/%012d", auditDir, segment) }

// FileStore are the records that the state may have forgotten, on this node's disk.
type FileStore struct {
	Node      *local.Node
	Retention time.Duration // how long after its last record a file is kept; 0: for ever
	Sinks     *Sinks        // a file stays until they have its records; nil: there are none
}

// Start writes audit records out before the state forgets them. A file is
// written whole, once all its records are there.
func (a *FileStore) Start() {
	n := a.Node
	local.Handle(n, MethodRecords, a.handleRecords)
	n.Go(func(ctx context.Context) {
		written := map[string]bool{}
		if names, err := n.Files().List(auditDir); err == nil {
			for _, name := range names {
				written[name] = true
			}
		}
		tick := wait.AfterAligned(writeInterval) // a watch would wake for every command
		var lastExpiry time.Time
		for {
			select {
			case <-ctx.Done():
				return
			case <-tick:
				tick = wait.AfterAligned(writeInterval)
			}
			if err := a.writeSegments(n.View(), written); err != nil {
				n.Logger().Error("audit: records are not written out yet", "reason", err)
			}
			if a.Retention > 0 && n.ConfirmedSinceStart() && time.Since(lastExpiry) >= expireInterval {
				lastExpiry = time.Now()
				now := min(n.Now().UnixMilli(), n.View().Time()) // a jump of this node's clock alone deletes nothing
				if err := a.expire(n.View(), time.UnixMilli(now)); err != nil {
					n.Logger().Warn("audit: old records are not deleted yet", "reason", err)
				}
			}
		}
	})
}

func (a *FileStore) writeSegments(view *fsm.View, written map[string]bool) error {
	head, _ := view.AuditHead()
	first := uint64(1)
	for r := range view.Audit(0) {
		first = r.Seq
		break
	}
	// The first segment of which all records are still there.
	for segment := (first + segmentSize - 2) / segmentSize; (segment+1)*segmentSize <= head; segment++ {
		name := segmentFile(segment)
		if written[name] {
			continue
		}
		var content bytes.Buffer
		lines := json.NewEncoder(&content)
		for r := range view.Audit(segment*segmentSize + 1) {
			if r.Seq > (segment+1)*segmentSize {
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
	Previous string `json:"previous"` // the Hash of the record before
}

// RecordToWire converts an audit record of the state to its form in the API.
func RecordToWire(r *fsm.AuditRecord) api.AuditRecord {
	return api.AuditRecord{
		Seq: r.Seq, Index: r.Index, At: local.FromLogTime(r.Time), Actor: r.Actor.Who.String(), Node: r.Actor.Node.String(),
		Action: strings.ReplaceAll(r.Action, " ", "."), Target: r.Target, Detail: r.Detail, Hash: r.Hash.String(),
	}
}

// ArchiveDiscardedRecords moves files with records that a restored state does not know to another folder: the
// state will use their numbers again.
func ArchiveDiscardedRecords(files datadir.Files, view *fsm.View, incarnation uint64) error {
	head, _ := view.AuditHead()
	names, err := files.List(auditDir)
	if err != nil {
		return fmt.Errorf("audit: %w", err)
	}
	from, _ := slices.BinarySearch(names, segmentFile(head/segmentSize))
	for _, name := range names[from:] {
		content, err := files.Read(name)
		if err == nil {
			err = files.Write(fmt.Sprintf("%s-before-%d%s", auditDir, incarnation, strings.TrimPrefix(name, auditDir)), content)
		}
		if err == nil {
			err = files.Remove(name)
		}
		if err != nil {
			return fmt.Errorf("audit: %w", err)
		}
	}
	return nil
}
