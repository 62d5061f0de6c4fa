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

const (
	// MethodStateDigest asks a member for the digest of its state at a log index.
	MethodStateDigest = "state.digest"
	// divergenceCheckInterval is how often a node compares its state with the others'.
	divergenceCheckInterval = 30 * time.Second
	// divergedBackupFile is the backup that a node writes before it stops because its state differs.
	divergedBackupFile = "diverged.backup"
)

type digestResponse struct {
	Known  bool      `cbor:"1,keyasint,omitempty"` // that index is remembered here
	Digest dkek.Hash `cbor:"2,keyasint"`
}

// startDivergenceChecks compares the digest of this node's state with the other members', at the same
// log index. A node that differs from a majority of all members stops: its answers and
// snapshots would not be what was agreed. Nodes compare directly and not by a command, so that
// a member that lies about its digest stops nobody.
func (ms *Manager) startDivergenceChecks(state *state.State) {
	local.Handle(ms.node, MethodStateDigest, func(_ context.Context, _ *fsm.Member, q LogIndex) (digestResponse, error) {
		digest, known := state.DigestAt(q.Index)
		return digestResponse{known, digest}, nil
	})
	ms.node.Go(func(ctx context.Context) {
		for wait.Sleep(ctx, divergenceCheckInterval) {
			ms.stopIfDiverged(ctx, state)
		}
	})
}

func (ms *Manager) stopIfDiverged(ctx context.Context, state *state.State) {
	view := state.State()
	index := view.Index()
	own, known := state.DigestAt(index)
	if !known {
		return
	}
	members, differ := 0, 0
	for m := range view.Members() {
		members++
		if m.ID == ms.node.ID() {
			continue
		}
		var answer digestResponse
		call, cancel := context.WithTimeout(ctx, ms.node.ScaleTimeout(2*time.Second))
		err := ms.node.CallMember(call, m.ID, MethodStateDigest, LogIndex{index}, &answer)
		cancel()
		if err == nil && answer.Known {
			ms.PeerIndexes.Advance(raft.ServerID(m.ID.String()), index)
		}
		if err == nil && answer.Known && answer.Digest != own {
			differ++
			ms.node.Logger().Error("state differs between nodes", "index", index, "here", own.String(), "peer", m.Name, "there", answer.Digest.String())
		}
	}
	if differ > members/2 {
		saved := "its keys are saved in the file " + divergedBackupFile + " in its data folder"
		if err := ms.saveDivergedState(state.State()); err != nil {
			saved = fmt.Sprintf("keep its data folder, because %s could not be written (%v)", divergedBackupFile, err)
		}
		ms.node.StopWithError(fmt.Errorf("node: the state at log index %d differs from that of %d of %d members, so this node "+
			"must be replaced; %s: see docs/repair/repair-diverged.md", index, differ, members, saved))
	}
}

// saveDivergedState writes a backup of this node's state into its data folder. The state may contain
// a key that no other node has, and a node that has stopped cannot be asked for a backup.
func (ms *Manager) saveDivergedState(view *fsm.View) error {
	var backup bytes.Buffer
	if err := view.WriteBackup(&backup, ms.node.ID(), ms.node.CurrentKey().Signer, ms.node.Now().UnixMilli()); err != nil {
		return err
	}
	if dir, onDisk := ms.node.Files().(datadir.Folder); onDisk {
		if err := datadir.CheckSpace(datadir.DiskOf(string(dir)), "a backup", int64(backup.Len())); err != nil {
			return err
		}
	}
	return ms.node.Files().Write(divergedBackupFile, backup.Bytes())
}
