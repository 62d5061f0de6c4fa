package recovery

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"sync"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/transport"
)

// recoveredFile has a recovered, from a recovery or restore until a start finds later entries in the log.
const recoveredFile = "recovered"

// ErrSplitBrain refuses the first start after a recovery or restore, because the former cluster may have continued.
var ErrSplitBrain = errors.New("the cluster was recovered or restored on this node, and its start would make a second cluster")

// recoveryRecord is what a node needs to repeat the checks of its recovery or restore.
type recoveryRecord struct {
	Index           uint64                   `cbor:"1,keyasint"` // at which the new log begins
	PreviousMembers []members.MemberIdentity `cbor:"2,keyasint"` // before the recovery
	Lost            []dkek.NodeID            `cbor:"3,keyasint"` // those that are no members after it
	// RestoreTerm is the term at which the new log begins. It is 0 after a recovery.
	RestoreTerm uint64 `cbor:"4,keyasint,omitempty"`
}

func readRecoveryRecord(n *local.Node) (r recoveryRecord, err error) {
	content, err := n.Files().Read(recoveredFile)
	if err == nil {
		err = local.WireDecoder.Unmarshal(content, &r)
	}
	return r, err
}

func (s *StoppedNode) writeRecoveryRecord(before []members.MemberIdentity, after *fsm.View, statement *fsm.RecoverStatement) error {
	r := recoveryRecord{Index: statement.Index, PreviousMembers: before}
	// An earlier plan that never took effect has already removed members from the lists. Damaged files do not prevent this plan.
	applied, _ := s.readAppliedIndex()
	earlier, _ := readRecoveryRecord(s.Node)
	for _, m := range earlier.PreviousMembers {
		if applied.Index <= earlier.Index && !slices.Contains(r.PreviousMembers, m) {
			r.PreviousMembers = append(r.PreviousMembers, m)
		}
	}
	for _, m := range r.PreviousMembers {
		if _, stays := after.Member(m.Node); !stays {
			r.Lost = append(r.Lost, m.Node)
		}
	}
	if statement.Restore != nil {
		r.RestoreTerm = statement.Term
	}
	return writeCBORFile(s.Node, recoveredFile, r)
}

// CheckFirstStart returns an [ErrSplitBrain] if a log that ends at last has nothing but a recovery or restore, and a lost member
// answers or a survivor of a recovery has later entries. Days may pass before that start.
func CheckFirstStart(ctx context.Context, n *local.Node, last uint64) error {
	r, err := readRecoveryRecord(n)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return fmt.Errorf("node: the file %q cannot be read; delete it if no lost member runs: %w", recoveredFile, err)
	case last != r.Index:
		return n.Files().Remove(recoveredFile)
	}
	findings, inForce := make([]error, len(r.PreviousMembers)), make([]bool, len(r.PreviousMembers))
	var asking sync.WaitGroup
	for i, m := range r.PreviousMembers {
		if m.Node != n.ID() {
			asking.Go(func() { inForce[i], findings[i] = r.probeMember(ctx, n, m) })
		}
	}
	asking.Wait()
	if found := cmp.Or(findings...); found != nil && !slices.Contains(inForce, true) {
		return hints.With(`keep this node stopped, and see "If the lost nodes return" in docs/repair/repair-quorum.md`,
			fmt.Errorf("node: start refused: %w: %w", ErrSplitBrain, found))
	}
	return ctx.Err() // if ctx has ended, silence means nothing
}

// probeMember asks a former member. It reports whether the restore has taken effect there, or returns an error if the former
// cluster may have continued.
func (r recoveryRecord) probeMember(ctx context.Context, n *local.Node, m members.MemberIdentity) (inForce bool, finding error) {
	peer := transport.Peer{Fingerprint: transport.Fingerprint(m.Fingerprint), Addr: local.NormaliseAddress(m.Addr)}
	if slices.Contains(r.Lost, m.Node) { // it is no member any more, so it cannot be called
		shown, err := n.Server().ProbeMemberKey(ctx, peer.Addr) // no error if a crash has left the former list of members
		if other, ok := errors.AsType[*transport.FingerprintError](err); ok {
			shown = other.Got
		}
		if !shown.IsZero() && shown == peer.Fingerprint {
			return false, fmt.Errorf("a member that the plan has removed answers at %s", peer.Addr)
		}
		return false, nil
	}
	end, err := queryLogEnd(ctx, n, peer)
	switch {
	case err != nil || end.Index < r.Index:
		return false, nil
	case r.RestoreTerm > 0:
		return end.Index > r.Index && end.Term >= r.RestoreTerm, nil
	}
	return false, fmt.Errorf("the member at %s has later entries", peer.Addr)
}
