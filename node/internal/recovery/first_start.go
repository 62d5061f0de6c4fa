package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/replog"
	"github.com/keycustodian/keycustodian/transport"
)

// A switch checks that the old cluster has stopped, but days may pass before the node is started with its new log, for
// example after a crash. If the lost members have come back in the meantime, that start would create a second cluster.
// The node therefore records whom it has to query, and repeats the check at each start until its new log has advanced.
//
// A restore replaces the log of each remaining member separately, so the others may already be running with the new
// log. The record may also be from a recovery by release 0.8.0 or older. That replaced the log of only one survivor,
// from which the others receive it through Raft.

// peerQueryTimeout limits the wait for another member's response to a query.
const peerQueryTimeout = 5 * time.Second

// recoveredFile is the name of the file that holds a [recoveryRecord].
const recoveredFile = "recovered"

// ErrSplitBrain indicates that a node refused to start after a recovery or restore, because the old
// cluster may have continued.
var ErrSplitBrain = errors.New(
	"the cluster was recovered or restored on this node, but starting the node would create a second cluster")

// A recoveryRecord holds what [CheckFirstStart] needs to know about the last recovery or restore.
type recoveryRecord struct {
	Index           uint64                   `cbor:"1,keyasint"` // log index at which the new log begins
	PreviousMembers []members.MemberIdentity `cbor:"2,keyasint"` // members of the old cluster
	Lost            []dkek.NodeID            `cbor:"3,keyasint"` // previous members that the new cluster omits

	// RestoreTerm is the Raft term at which the new log begins after a restore. It is 0 after a recovery.
	RestoreTerm uint64 `cbor:"4,keyasint,omitempty"`

	// Stolen lists those of Lost that are not probed, because a thief could otherwise prevent the restore.
	Stolen []dkek.NodeID `cbor:"5,keyasint,omitempty"`
}

// readRecoveryRecord reads recoveredFile. If the file does not exist, the error wraps [fs.ErrNotExist].
func readRecoveryRecord(n *local.Node) (record recoveryRecord, err error) {
	content, err := n.Files().Read(recoveredFile)
	if err != nil {
		return recoveryRecord{}, err
	}
	err = local.WireDecoder.Unmarshal(content, &record)
	return record, err
}

// CheckFirstStart checks that starting the node will not create a second cluster. It must be called
// before Raft starts. lastIndex is the index at which the node's log ends.
//
// If the log has not advanced since a recovery or restore, CheckFirstStart probes the previous members.
// It returns an error that wraps [ErrSplitBrain] on either sign that the old cluster has continued:
//
//   - A lost member is running at its last known address.
//   - After a recovery, another survivor's old log has grown to the index at which the new log begins.
//
// After a restore, the other members may have been started first. If one of them has advanced in the new
// log, the new cluster exists with or without this node, and the start is allowed despite those signs.
//
// Once this node's log has advanced, CheckFirstStart only deletes the record of the recovery or restore.
func CheckFirstStart(ctx context.Context, n *local.Node, lastIndex uint64) error {
	record, err := readRecoveryRecord(n)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("node: cannot read the file %q, which records a recovery or restore; "+
			"delete it only if none of the members that were declared lost is running: %w", recoveredFile, err)
	case lastIndex != record.Index: // the new log has advanced
		return n.Files().Remove(recoveredFile)
	}

	if splitErr := record.checkOldClusterStopped(ctx, n, queryLogEnd); splitErr != nil {
		return hints.Wrap(`keep this node stopped, and see "If the lost nodes return" in docs/repair/restore.md`,
			fmt.Errorf("node: start refused: %w: %w", ErrSplitBrain, splitErr))
	}
	return ctx.Err() // if ctx is done, the absence of responses proves nothing
}

// A logEndQuery returns where the log of another node ends.
type logEndQuery func(context.Context, *local.Node, transport.Peer) (replog.LogEnd, error)

// checkOldClusterStopped performs the probes of [CheckFirstStart]. The result is meaningless if ctx is done.
func (r recoveryRecord) checkOldClusterStopped(ctx context.Context, n *local.Node, query logEndQuery) error {
	splitErrs := make([]error, len(r.PreviousMembers))
	restoreInEffect := make([]bool, len(r.PreviousMembers))
	var wg sync.WaitGroup
	for i, m := range r.PreviousMembers {
		switch {
		case m.Node == n.ID(), slices.Contains(r.Stolen, m.Node):
			continue
		case slices.Contains(r.Lost, m.Node):
			wg.Go(func() { splitErrs[i] = probeLostMember(ctx, n, m) })
		default:
			wg.Go(func() { restoreInEffect[i], splitErrs[i] = r.probeSurvivor(ctx, n, m, query) })
		}
	}
	wg.Wait()

	if slices.Contains(restoreInEffect, true) {
		return nil
	}
	return cmp.Or(splitErrs...)
}

// probeLostMember returns an error if the lost member m is running at its last known address. The transport
// does not call a node that is no longer a member, so it checks which node key is presented at that address.
func probeLostMember(ctx context.Context, n *local.Node, m members.MemberIdentity) error {
	addr := local.NormaliseAddress(m.Addr)

	// ProbeMemberKey returns the presented key only if it belongs to a member. That is the case for m if a
	// crash left this node's old member list in place. Normally, m's key is reported in a FingerprintError.
	presented, err := n.Server().ProbeMemberKey(ctx, addr)
	if keyErr, ok := errors.AsType[*transport.FingerprintError](err); ok {
		presented = keyErr.Got
	}
	if !presented.IsZero() && presented == transport.Fingerprint(m.Fingerprint) {
		return fmt.Errorf("a member that was declared lost is still running at %s", addr)
	}
	return nil
}

// probeSurvivor queries where the log of m, a member of the new cluster, ends. restoreInEffect reports whether
// that log has advanced beyond the restore that r records. splitErr is non-nil if the log shows that the old
// cluster may have continued. A member that cannot be reached yields false, nil.
func (r recoveryRecord) probeSurvivor(
	ctx context.Context, n *local.Node, m members.MemberIdentity, query logEndQuery,
) (restoreInEffect bool, splitErr error) {
	peer := transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: local.NormaliseAddress(m.Addr)}
	end, err := query(ctx, n, peer)
	switch {
	case err != nil || end.Index < r.Index:
		return false, nil
	case r.RestoreTerm > 0: // r records a restore, not a recovery
		// The other members carry out a restore too, and may have been started first.
		return end.Index > r.Index && end.Term >= r.RestoreTerm, nil
	}
	// After a recovery only this node has the new log, so m must have reached r.Index in the old one.
	return false, fmt.Errorf("the member at %s has newer Raft log entries from the old cluster", peer.Addr)
}

// queryLogEnd returns the term and index of the last entry in peer's log.
func queryLogEnd(ctx context.Context, n *local.Node, peer transport.Peer) (replog.LogEnd, error) {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(peerQueryTimeout))
	defer cancel()
	var end replog.LogEnd
	err := n.CallPeer(ctx, peer, members.MethodLogEnd, local.Empty{}, &end)
	return end, err
}

// queryLogEndOfNonMember is like [queryLogEnd] for a peer that the transport does not accept as a member.
// It uses a connection that carries only this query, so the peer gains no access to this node.
func queryLogEndOfNonMember(ctx context.Context, n *local.Node, peer transport.Peer) (replog.LogEnd, error) {
	ctx, cancel := context.WithTimeout(ctx, n.ScaleTimeout(peerQueryTimeout))
	defer cancel()
	peer.Addr = local.NormaliseAddress(peer.Addr)
	var end replog.LogEnd
	err := local.CallWith(ctx, n.Server().Peers().CallRemoved, peer, members.MethodLogEnd, local.Empty{}, &end)
	return end, err
}

// isFromRunningPeer reports whether err, the result of a call, shows that the peer is running: it
// either responded with an error, or proved its key and then did not admit this node.
func isFromRunningPeer(err error) bool {
	var peerErr *local.PeerError
	var fsmErr *fsm.Error
	return errors.As(err, &peerErr) || errors.As(err, &fsmErr) || errors.Is(err, transport.ErrNotAdmitted)
}
