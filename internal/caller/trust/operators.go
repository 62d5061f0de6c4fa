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
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// RefreshOperators returns the operator set that the caller has pinned, after the signed govern records
// since. It believes only their signatures, not the node.
func (s *Store) RefreshOperators(ctx context.Context) (fsm.OperatorSet, error) {
	if s.File == nil || s.File.Operators == nil {
		return fsm.OperatorSet{}, hints.Wrap("give the cluster file of an operator with NODECTL_CLUSTER or --cluster",
			errors.New("no operator set is pinned here"))
	}
	pinned, err := OperatorSetFromWire(s.File.Cluster.ID, *s.File.Operators)
	if err != nil {
		return pinned, fmt.Errorf("cluster file: %w", err)
	}
	chain, err := s.Client.OperatorChain(ctx, api.ChainQuery{After: pinned.Number})
	if err != nil {
		return pinned, err
	}
	next, err := verifyChain(pinned, chain)
	if err != nil {
		return pinned, hints.Wrap("do not trust this cluster's answers: compare with the other operators", err)
	}
	if next.Number != pinned.Number {
		wire := OperatorSetToWire(next)
		s.File.Operators = &wire
		if err := s.saveOperators(); err != nil {
			return next, err
		}
		s.Infof("%s: pinned set %d, %d of %d must approve", describeSetChange(pinned, next), next.Number, next.Approvals,
			len(next.Operators))
	}
	return next, nil
}

// saveOperators stores the pinned set. It keeps the members, or a newer set, that another program stored meanwhile.
func (s *Store) saveOperators() error {
	if s.Path == "" {
		return nil
	}
	defer s.lock()()
	stored := s.storedFile()
	if stored.Operators != nil && stored.Operators.Number > s.File.Operators.Number {
		return nil
	}
	stored.Operators = s.File.Operators
	return s.persist(func() error { return stored.Write(s.Path) })
}

// describeSetChange says what is new in a set. A change of policy makes a new set too, with the same
// operators.
func describeSetChange(before, after fsm.OperatorSet) string {
	same := func(a, b fsm.Operator) bool { return a.Name == b.Name && a.Fingerprint() == b.Fingerprint() }
	switch {
	case !slices.EqualFunc(before.Operators, after.Operators, same):
		return "the operators have changed"
	case before.Approvals != after.Approvals:
		return "the approvals that are needed have changed"
	}
	return "the policy has changed, the operators have not"
}

// verifyChain verifies every change since the pinned set.
func verifyChain(pinned fsm.OperatorSet, chain api.GovernChain) (fsm.OperatorSet, error) {
	for _, link := range chain.Records {
		approvals, err := ApprovalsFromWire(link.Approvals)
		if err != nil {
			return pinned, err
		}
		record := &fsm.OperatorSetRecord{Open: link.Open, Approvals: approvals}
		next, err := fsm.VerifyOperatorChange(pinned, record)
		if err != nil {
			return pinned, fmt.Errorf("the change to operator set %d does not verify: %w", pinned.Number+1, err)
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
		return set, fmt.Errorf("the operator set has the digest %s, not %.64s: it was changed by hand",
			words.ShortID(digest), wire.Digest)
	}
	return set, nil
}

// NewOperatorSet returns an operator set with its operators sorted by fingerprint.
func NewOperatorSet(cluster dkek.ClusterID, number uint64, approvals int, operators []api.OperatorKey) fsm.OperatorSet {
	set := fsm.OperatorSet{Cluster: cluster, Number: number, Approvals: approvals}
	for _, o := range operators {
		set.Operators = append(set.Operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	SortOperators(set.Operators)
	return set
}

// SortOperators sorts by fingerprint, which is the order that is signed.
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

func ParseClusterID(text string) (dkek.ClusterID, error) {
	var id dkek.ClusterID
	raw, err := hex.DecodeString(text)
	if err != nil || len(raw) != len(id) {
		return id, fmt.Errorf("cluster ID %.40q is not 32 hexadecimal digits", text)
	}
	copy(id[:], raw)
	return id, nil
}
