package trust

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// RecoveryHint tells an operator what to do if the pinned operators differ from those of a restored cluster.
const RecoveryHint = "if the cluster was restored, get a copy of the cluster file from an operator who approved that"

// RefreshOperators fetches the changes to the operator set since the pinned set, verifies them, and pins and
// returns the resulting set. It relies on the operators' signatures, and does not trust the node.
//
// An operator set lists the operators and the number of approvals that they require. Sets are numbered consecutively,
// and each change must be signed by enough operators of the preceding set.
//
// If a restore has undone the pinned set, RefreshOperators warns or fails.
func (s *Store) RefreshOperators(ctx context.Context) (fsm.OperatorSet, error) {
	pinned, err := s.pinnedOperators()
	if err != nil {
		return pinned, err
	}
	chain, err := s.Client.OperatorChain(ctx, api.ChainQuery{After: pinned.Number})
	if err != nil {
		return pinned, err
	}
	return s.followChain(ctx, pinned, chain)
}

// pinnedOperators returns the operator set in the cluster file.
func (s *Store) pinnedOperators() (fsm.OperatorSet, error) {
	if s.File == nil || s.File.Operators == nil {
		return fsm.OperatorSet{}, hints.Wrap("specify an operator's cluster file with NODECTL_CLUSTER or --cluster",
			errors.New("this operation requires a cluster file that lists the operators"))
	}
	pinned, err := OperatorSetFromWire(s.File.Cluster.ID, *s.File.Operators)
	if err != nil {
		return pinned, fmt.Errorf("cluster file: %w", err)
	}
	return pinned, nil
}

// followChain verifies the changes that follow the pinned set, and pins and returns the resulting set.
func (s *Store) followChain(
	ctx context.Context, pinned fsm.OperatorSet, chain api.GovernChain,
) (fsm.OperatorSet, error) {
	next, err := verifyChain(pinned, chain)
	switch {
	case err != nil && chain.Incarnation > 1:
		return pinned, hints.Wrap(RecoveryHint, err)
	case err != nil:
		return pinned, hints.Wrap("do not trust this cluster's responses; "+
			"compare your cluster file with those of the other operators", err)
	case !s.warnedOfRecovery && hasOtherOperators(chain, pinned):
		s.warnedOfRecovery = true
		s.Infof("warning: the node does not have operator set %d of your cluster file: %s", next.Number, RecoveryHint)
	}
	if next.Number != pinned.Number {
		s.File.Operators = new(OperatorSetToWire(next))
		if !IsDryRun(ctx) {
			if err := s.saveOperators(); err != nil {
				return next, err
			}
		}
		s.Infof("%s: verified operator set %d, in which %d of %d must approve",
			describeSetChange(pinned, next), next.Number, next.Approvals, len(next.Operators))
	}
	return next, nil
}

// saveOperators writes the pinned set to the cluster file. If another program has updated the file meanwhile, it
// preserves that program's members, and its operator set if that is newer.
func (s *Store) saveOperators() error {
	if s.Path == "" {
		return nil
	}
	defer s.lock()()
	stored := s.storedFile()
	if stored.Operators != nil && stored.Operators.Number > s.File.Operators.Number {
		return nil
	}
	return s.persist(func() error { return s.writeFile(stored, stored.Cluster, s.File.Operators) })
}

// describeSetChange summarises how two operator sets differ. A policy change also creates a new set, with
// the same operators.
func describeSetChange(before, after fsm.OperatorSet) string {
	same := func(a, b fsm.Operator) bool { return a.Name == b.Name && a.Fingerprint() == b.Fingerprint() }
	switch {
	case !slices.EqualFunc(before.Operators, after.Operators, same):
		return "the operators have changed"
	case before.Approvals != after.Approvals:
		return "the number of required approvals has changed"
	}
	return "the policy has changed, but the operators have not"
}

// verifyChain verifies each change in chain against the preceding set, starting from pinned, and returns the
// last verified set.
func verifyChain(pinned fsm.OperatorSet, chain api.GovernChain) (fsm.OperatorSet, error) {
	for _, link := range chain.Records {
		approvals, err := ApprovalsFromWire(link.Approvals)
		if err != nil {
			return pinned, err
		}
		record := &fsm.OperatorSetRecord{Open: link.Open, Approvals: approvals}
		next, err := fsm.VerifyOperatorChange(pinned, record)
		if err != nil {
			return pinned, fmt.Errorf("cannot verify the change to operator set %d: %w", pinned.Number+1, err)
		}
		pinned = next
	}
	return pinned, nil
}

// OperatorSetFromWire converts the operator set of a cluster file to the form that is signed and
// hashed, and checks its digest.
func OperatorSetFromWire(cluster string, wire api.OperatorSet) (fsm.OperatorSet, error) {
	id, err := ParseClusterID(cluster)
	if err != nil {
		return fsm.OperatorSet{}, err
	}
	set := NewOperatorSet(id, wire.Number, wire.Approvals, wire.Operators)
	if err := set.Validate(); err != nil {
		return set, err
	}
	if digest := set.Digest().String(); digest != wire.Digest {
		return set, fmt.Errorf("the list of operators was edited or is corrupt: its digest is %s, expected %.64s; "+
			"get another copy of the cluster file from an operator whom you trust",
			words.ShortID(digest), wire.Digest)
	}
	return set, nil
}

// NewOperatorSet returns an operator set with its operators sorted by fingerprint. number is the set's
// sequence number, and approvals is the number of operators who must approve a ceremony.
func NewOperatorSet(cluster dkek.ClusterID, number uint64, approvals int, operators []api.OperatorKey) fsm.OperatorSet {
	set := fsm.OperatorSet{Cluster: cluster, Number: number, Approvals: approvals}
	for _, o := range operators {
		set.Operators = append(set.Operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	SortOperators(set.Operators)
	return set
}

// SortOperators sorts list by fingerprint, the canonical order in which a set is signed.
func SortOperators(list []fsm.Operator) {
	slices.SortFunc(list, func(a, b fsm.Operator) int {
		x, y := a.Fingerprint(), b.Fingerprint()
		return bytes.Compare(x[:], y[:])
	})
}

// OperatorSetToWire converts an operator set to its form in the API.
func OperatorSetToWire(set fsm.OperatorSet) api.OperatorSet {
	wire := api.OperatorSet{Number: set.Number, Digest: set.Digest().String(), Approvals: set.Approvals}
	for _, o := range set.Operators {
		wire.Operators = append(wire.Operators,
			api.OperatorKey{Name: o.Name, Public: o.Public, Fingerprint: o.Fingerprint().String()})
	}
	return wire
}

// ApprovalsFromWire converts approvals from their form in the API. It does not verify them.
func ApprovalsFromWire(list []api.Approval) ([]fsm.Approval, error) {
	var approvals []fsm.Approval
	for _, a := range list {
		fingerprint, err := client.ParseFingerprint(a.Operator)
		if err != nil {
			return nil, err
		}
		approvals = append(approvals, fsm.Approval{Operator: dkek.Fingerprint(fingerprint), Signature: a.Signature})
	}
	return approvals, nil
}

// ParseClusterID parses a cluster ID of 32 hexadecimal digits.
func ParseClusterID(text string) (dkek.ClusterID, error) {
	var id dkek.ClusterID
	raw, err := hex.DecodeString(text)
	if err != nil || len(raw) != len(id) {
		return id, fmt.Errorf("invalid cluster ID %.40q: must be 32 hexadecimal digits", text)
	}
	copy(id[:], raw)
	return id, nil
}

// hasOtherOperators reports whether chain is from a restored cluster whose operators do not follow from pinned.
func hasOtherOperators(chain api.GovernChain, pinned fsm.OperatorSet) bool {
	next, err := verifyChain(pinned, chain)
	return chain.Incarnation > 1 && (err != nil || next.Digest().String() != chain.Digest)
}
