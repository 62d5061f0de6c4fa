package members

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/state"
	"github.com/keycustodian/keycustodian/node/internal/wait"
)

// Members that have applied the same log entries must have the same state. A bug or memory corruption
// can break that, and the affected node would then serve responses and snapshots that the cluster
// never agreed on. Each node therefore periodically compares a digest of its state with those of the
// other members, and stops if it differs from a majority of all members.
//
// The nodes compare digests directly instead of through a command in the log, so that a single
// member that lies about its digest cannot stop any other.

const (
	// MethodStateDigest is the RPC method that returns the digest of a member's state at a log
	// index. The request is a [LogIndex], and the response is a [digestResponse].
	MethodStateDigest = "state.digest"

	// methodDiverged is the RPC method with which a member reports that it has diverged, just before it stops. The
	// request and the response are empty.
	methodDiverged = "state.diverged"

	// divergenceCheckInterval is the time between two comparisons.
	divergenceCheckInterval = 30 * time.Second

	// divergedBackupFile is the file in the data directory to which a diverged node writes a backup
	// before it stops.
	divergedBackupFile = "diverged.backup"
)

// A digestResponse is the response of [MethodStateDigest].
type digestResponse struct {
	// Known is false if the member has no digest for the requested index. It has digests only for
	// the most recent entries that it has applied since its start or since it loaded a snapshot.
	Known  bool      `cbor:"1,keyasint,omitempty"`
	Digest dkek.Hash `cbor:"2,keyasint"`
}

// startDivergenceChecks registers the handlers for [MethodStateDigest] and [methodDiverged], and starts the
// periodic comparison.
func (m *Manager) startDivergenceChecks(machine *state.State) {
	local.Handle(m.node, MethodStateDigest,
		func(_ context.Context, _ *fsm.Member, request LogIndex) (digestResponse, error) {
			digest, known := machine.DigestAt(request.Index)
			return digestResponse{known, digest}, nil
		})
	local.Handle(m.node, methodDiverged, func(_ context.Context, from *fsm.Member, _ local.Empty) (local.Empty, error) {
		return local.Empty{}, m.node.RecordSplitMember(from.ID)
	})
	m.node.Go(func(ctx context.Context) {
		for wait.Sleep(ctx, divergenceCheckInterval) {
			m.stopIfDiverged(ctx, machine)
		}
	})
}

// stopIfDiverged compares the digest of this node's current state with each other member's digest at
// the same log index, and logs every mismatch. If a majority of all members reports a different
// digest, it tries to save a backup, and stops the node.
func (m *Manager) stopIfDiverged(ctx context.Context, machine *state.State) {
	// machine is the node's state machine, and State returns an immutable view of its current content.
	view := machine.State()
	index := view.Index()
	ownDigest, known := machine.DigestAt(index)
	if !known {
		return
	}

	memberCount, mismatches := 0, 0
	for member := range view.Members() {
		memberCount++
		if member.ID == m.node.ID() {
			continue
		}
		var response digestResponse
		callCtx, cancel := context.WithTimeout(ctx, m.node.ScaleTimeout(memberCallTimeout))
		err := m.node.CallMember(callCtx, member.ID, MethodStateDigest, LogIndex{index}, &response)
		cancel()
		if err != nil || !response.Known {
			continue
		}

		// The response also shows that the member has applied the entry at index. Record that for the
		// rollback check, in which a starting member queries the others for its last known index. That check
		// needs the index in the log, because the starting member's state may not have the offset yet.
		cluster, _ := view.Cluster() // a view with members has one
		m.PeerIndexes.Advance(raft.ServerID(member.ID.String()), index-cluster.IndexOffset)
		if response.Digest != ownDigest {
			mismatches++
			m.node.Logger().Error("state differs between nodes; see docs/repair/repair-node.md#if-a-node-has-diverged",
				"index", index, "here", ownDigest.String(), "peer", member.Name, "there", response.Digest.String())
		}
	}

	if mismatches > memberCount/2 {
		cause := fmt.Errorf("the state at log index %d differs from that of %d of %d members",
			index, mismatches, memberCount)
		m.StopDiverged(machine.State(), cause)
	}
}

// StopDiverged saves view, the state of this node that differs from the majority's, and notifies the other members.
// It then stops the node with an error that wraps cause and names the repair.
func (m *Manager) StopDiverged(view *fsm.View, cause error) {
	backupNote := "its wrapped keys were saved to " + divergedBackupFile + " in its data directory"
	if err := m.SaveDivergedState(view); err != nil {
		backupNote = fmt.Sprintf("keep its data directory, because %s could not be written (%v)",
			divergedBackupFile, err)
	}
	// The others then refuse a rekey, which would prevent the import of this node's keys. An error cannot be acted on.
	m.node.QueryOtherMembers(m.node.Context(), view, memberCallTimeout, func(ctx context.Context, id dkek.NodeID) {
		_ = m.node.CallMember(ctx, id, methodDiverged, local.Empty{}, &local.Empty{})
	})
	m.node.StopWithError(fmt.Errorf(
		"node: %w, so this node must be replaced; %s: see docs/repair/repair-node.md#if-a-node-has-diverged",
		cause, backupNote))
}

// SaveDivergedState writes a backup of view to [divergedBackupFile]. The diverged state may contain a
// key that no other node has, and an operator cannot request a backup once the node has stopped.
func (m *Manager) SaveDivergedState(view *fsm.View) error {
	var backup bytes.Buffer
	if err := view.WriteBackup(&backup, m.node.ID(), m.node.CurrentKey().Signer, m.node.Now().UnixMilli()); err != nil {
		return err
	}
	// If the data directory is on a disk, first check that the disk has enough free space.
	if dir, onDisk := m.node.Files().(*datadir.Tracked); onDisk {
		if err := datadir.CheckSpace(datadir.DiskUsage(string(dir.Dir)), "a backup", int64(backup.Len())); err != nil {
			return err
		}
	}
	return m.node.Files().Write(divergedBackupFile, backup.Bytes())
}
