package trust

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/approvalwait"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// A recovery from a node that missed a change of the operators undoes that change, and the cluster may then reuse the
// set's number. A cluster file that pins the undone set returns to the cluster's operators only if:
//
//   - Enough of its pinned operators signed the recovery, and the proof shows the operators in the signed state.
//   - The recovery is later than the incarnation in which the set was pinned, so that it cannot be replayed.
//   - Every member that responds has the resulting operators, so that one member cannot present an abandoned plan.

// memberQueryTimeout limits the wait for members that may be lost.
const memberQueryTimeout = 3 * time.Second

// RecoveryHint tells an operator what to do if the pinned operators differ from those of a recovered cluster.
const RecoveryHint = "if the cluster was recovered, run nodectl cluster refresh; " +
	"if that does not help, get a copy of the cluster file from an operator who signed the recovery"

// FollowRecovery is like [Store.RefreshOperators], but first returns the cluster file to the operators with whom a
// recovery has continued, if that recovery has undone the pinned set. It retains the previous file, and warns about
// each operator whose removal was undone. Call it only on the user's request, or where nobody signs with the file.
func (s *Store) FollowRecovery(ctx context.Context) (fsm.OperatorSet, error) {
	pinned, err := s.pinnedOperators()
	if err != nil {
		return pinned, err
	}
	chain, err := s.Client.OperatorChain(ctx, api.ChainQuery{After: pinned.Number})
	if err != nil {
		return pinned, err
	}
	recoveries, chains := chain.Recoveries, map[api.Endpoint]api.GovernChain{}
	since := s.pinnedIncarnation()
	_, incarnation := RecoveredOperators(pinned, since, recoveries)
	if incarnation > since || hasOtherOperators(chain, pinned) {
		chains = s.queryMembers(ctx)
		recoveries = append(recoveries, recoveriesIn(chains)...)
	}
	recovered, incarnation := RecoveredOperators(pinned, since, recoveries)
	if incarnation == since {
		return s.followChain(ctx, pinned, chain)
	}

	if chain, err = s.Client.OperatorChain(ctx, api.ChainQuery{After: recovered.Number}); err != nil {
		return pinned, err
	}
	next, err := verifyChain(recovered, chain)
	if err != nil {
		return pinned, hints.Wrap(RecoveryHint, err)
	}
	for m, other := range chains {
		if other.Digest != next.Digest().String() {
			return pinned, hints.Wrap("stop "+m.Name+" if it was declared lost, and try again; "+
				"otherwise compare your cluster file with those of the other operators",
				fmt.Errorf("a node reports a recovery with operator set %d, but %s does not confirm that set",
					next.Number, m.Name))
		}
	}
	previousPath, err := s.saveRecoveredOperators(next, max(incarnation, signedIncarnation(chain)))
	if err != nil {
		return pinned, err
	}
	s.reportReturn(pinned, next, previousPath)
	return next, nil
}

// RecoveredOperators returns the operator set with which the cluster has continued after those of the recoveries that
// have undone trusted, and the incarnation that the last of them began. trusted is a set that was current in the
// incarnation since. If no recovery that its operators signed has undone it, the results are trusted and since.
func RecoveredOperators(trusted fsm.OperatorSet, since uint64, recoveries []api.Recovery) (fsm.OperatorSet, uint64) {
	for _, r := range recoveries {
		approvals, _ := ApprovalsFromWire(r.Approvals) // without approvals, the verification fails
		// The signers may include an operator whom trusted does not list, such as one whose removal was undone.
		approvals = slices.DeleteFunc(approvals, func(a fsm.Approval) bool {
			_, isTrusted := trusted.Find(a.Operator)
			return !isTrusted
		})
		statement, err := fsm.VerifyRecoverStatement(trusted, r.Statement, approvals)
		if err != nil || statement.Incarnation <= since {
			continue
		}
		view, err := statement.VerifyCluster(r.Proof)
		if err != nil {
			continue
		}
		// Only signed changes lead to a higher number.
		cluster, _ := view.Cluster()
		if set := cluster.Operators; set.Number <= trusted.Number && set.Digest() != trusted.Digest() {
			// Start again, because the recoveries of several members are in no particular order.
			return RecoveredOperators(set, statement.Incarnation, recoveries)
		}
	}
	return trusted, since
}

// Recoveries returns the recoveries that the responding members have carried out. They are not verified.
func (s *Store) Recoveries(ctx context.Context) []api.Recovery {
	return recoveriesIn(s.queryMembers(ctx))
}

func recoveriesIn(chains map[api.Endpoint]api.GovernChain) (recoveries []api.Recovery) {
	for _, chain := range chains {
		recoveries = append(recoveries, chain.Recoveries...)
	}
	return recoveries
}

// queryMembers returns the current operators and the recoveries that each responding member reports.
func (s *Store) queryMembers(ctx context.Context) map[api.Endpoint]api.GovernChain {
	ctx, cancel := approvalwait.WithTimeout(ctx, memberQueryTimeout)
	defer cancel()
	chains := map[api.Endpoint]api.GovernChain{}
	var mu sync.Mutex
	var wg sync.WaitGroup
	for _, m := range s.Members() {
		wg.Go(func() {
			if chain, err := s.Client.OperatorChain(client.WithMember(ctx, m), api.ChainQuery{}); err == nil {
				mu.Lock()
				defer mu.Unlock()
				chains[m] = chain
			}
		})
	}
	wg.Wait()
	return chains
}

// hasOtherOperators reports whether chain is from a recovered cluster whose operators do not follow from pinned.
func hasOtherOperators(chain api.GovernChain, pinned fsm.OperatorSet) bool {
	next, err := verifyChain(pinned, chain)
	return chain.Incarnation > 1 && (err != nil || next.Digest().String() != chain.Digest)
}

// signedIncarnation returns the incarnation in which the last change of a verified chain was signed, or 0.
func signedIncarnation(chain api.GovernChain) uint64 {
	if len(chain.Records) == 0 {
		return 0
	}
	request, err := fsm.ParseCeremonyRequest(chain.Records[len(chain.Records)-1].Open)
	if err != nil {
		return 0
	}
	return request.Incarnation
}

// pinnedIncarnation returns the last incarnation in which the pinned set is known to have been current. That is the
// file's incarnation, unless a refresh of the members has since advanced the file without changing its operators, as
// the retained copy shows.
func (s *Store) pinnedIncarnation() uint64 {
	incarnation := s.File.Cluster.Incarnation
	if s.Path != "" {
		retained, err := client.ReadClusterFile(clusterfile.LastRetained(s.Path, s.File.Cluster))
		if err == nil && retained.Operators != nil && retained.Operators.Digest == s.File.Operators.Digest {
			incarnation = retained.Cluster.Incarnation
		}
	}
	return max(incarnation, 1)
}

// inIncarnation returns cluster if it has reached incarnation. Otherwise it returns the same members under the lowest
// version of that incarnation, which the next refresh replaces.
func inIncarnation(cluster api.Cluster, incarnation uint64) api.Cluster {
	if incarnation > max(cluster.Incarnation, 1) {
		cluster.Incarnation, cluster.Changes = incarnation, 0
	}
	return cluster
}

// saveRecoveredOperators pins set, which is current in incarnation, and returns the path of the previous file's copy.
func (s *Store) saveRecoveredOperators(set fsm.OperatorSet, incarnation uint64) (previousPath string, err error) {
	wire := OperatorSetToWire(set)
	if s.Path != "" {
		defer s.lock()()
		err = s.persist(func() error {
			stored := s.storedFile()
			if err := s.writeFile(stored, inIncarnation(stored.Cluster, incarnation), stored.Operators); err != nil {
				return err
			}
			// Retain the file under the new incarnation too. If the operators repeat the undone change, they get the
			// previous set again, and the older copy alone would then allow the same recovery to be replayed.
			stored = s.storedFile()
			if previousPath, err = clusterfile.Retain(s.Path, stored.Cluster); err != nil {
				return err
			}
			return s.writeFile(stored, stored.Cluster, &wire)
		})
	}
	if err == nil {
		s.File.Cluster, s.File.Operators = inIncarnation(s.File.Cluster, incarnation), &wire
	}
	return previousPath, err
}

// reportReturn tells the user how the recovered cluster's operators differ from those that were pinned.
func (s *Store) reportReturn(before, after fsm.OperatorSet, previousPath string) {
	if before.Digest() == after.Digest() { // the operators have already repeated the undone changes
		return
	}
	s.Infof("warning: a recovery has undone operator set %d, so the cluster file now pins the cluster's set %d, "+
		"in which %d of %d must approve; check the policy with nodectl operator policy",
		before.Number, after.Number, after.Approvals, len(after.Operators))
	if previousPath != "" {
		s.Infof("saved the old cluster file as %s", previousPath)
	}
	for _, o := range before.Operators {
		if _, remains := after.Find(o.Fingerprint()); !remains {
			s.Infof("warning: %s (%s) is no longer an operator", o.Name, o.Fingerprint())
		}
	}
	for _, o := range after.Operators {
		if _, known := before.Find(o.Fingerprint()); !known {
			s.Infof("warning: %s (%s) is an operator again, or was added since the recovery; "+
				"to remove this key, run nodectl operator remove %[1]s", o.Name, o.Fingerprint())
		}
	}
}
