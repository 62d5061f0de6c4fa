package ceremonycmd

import (
	"bytes"
	"context"
	"crypto"
	"encoding/hex"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// setFromWire converts the operator set of a cluster file to the form that is signed and
// hashed, and checks its digest.
func setFromWire(cluster string, wire api.OperatorSet) (fsm.OperatorSet, error) {
	id, err := ParseClusterID(cluster)
	if err != nil {
		return fsm.OperatorSet{}, err
	}
	set := MakeSet(id, wire.Number, wire.Approvals, wire.Operators)
	if err := set.Validate(); err != nil {
		return set, err
	}
	if digest := set.Digest().String(); digest != wire.Digest {
		return set, fmt.Errorf("the operator set has the digest %s, not %.64s: it was changed by hand", cli.Short(digest), wire.Digest)
	}
	return set, nil
}

// MakeSet returns an operator set with its operators sorted by fingerprint.
func MakeSet(cluster dkek.ClusterID, number uint64, approvals int, operators []api.OperatorKey) fsm.OperatorSet {
	set := fsm.OperatorSet{Cluster: cluster, Number: number, Approvals: approvals}
	for _, o := range operators {
		set.Operators = append(set.Operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	slices.SortFunc(set.Operators, func(a, b fsm.Operator) int {
		x, y := a.Fingerprint(), b.Fingerprint()
		return bytes.Compare(x[:], y[:])
	})
	return set
}

// SetToWire converts an operator set to its form in the API.
func SetToWire(set fsm.OperatorSet) api.OperatorSet {
	wire := api.OperatorSet{Number: set.Number, Digest: set.Digest().String(), Approvals: set.Approvals}
	for _, o := range set.Operators {
		wire.Operators = append(wire.Operators, api.OperatorKey{Name: o.Name, Public: o.Public, Fingerprint: o.Fingerprint().String()})
	}
	return wire
}

// followChain verifies every change since the pinned set.
func followChain(pinned fsm.OperatorSet, chain api.GovernChain) (fsm.OperatorSet, error) {
	for _, link := range chain.Records {
		approvals, err := ApprovalsFromWire(link.Approvals)
		if err != nil {
			return pinned, err
		}
		record := &fsm.GovernRecord{Open: link.Open, Approvals: approvals}
		next, err := fsm.VerifyGovern(pinned, record)
		if err != nil {
			return pinned, fmt.Errorf("the change to operator set %d does not verify: %w", pinned.Number+1, err)
		}
		pinned = next
	}
	return pinned, nil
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

func SignerFingerprint(signer crypto.Signer) (string, error) {
	fingerprint, err := client.KeyFingerprint(signer.Public())
	return fingerprint.String(), err
}

// govern opens a govern ceremony that is based on the pinned set. The node tells the policy in
// force, and nothing verifies that. So govern shows the changed policy, which is part of what
// is signed.
func govern(a *cli.App, c *cobra.Command, request api.GovernRequest, f CeremonyFlags, change func(*api.Policy)) error {
	ctx, cancel := a.Context(c)
	defer cancel()
	s, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer s.Close()
	set, err := PinnedOperators(ctx, s)
	var policy api.Policy
	if err == nil {
		err = s.Call(ctx, api.PolicyShow, nil, &policy)
	}
	if err != nil {
		return err
	}
	if change != nil {
		change(&policy)
		request.Policy = &policy
	}
	next, err := proposed(set, &request)
	if err != nil {
		return err
	}
	if len(request.Remove) > 0 {
		for _, warning := range stranded(ctx, s, next.Operators) {
			a.Say("warning: %s", warning)
		}
		sayLeft(ctx, s, request.Remove)
	}
	if next.Approvals > 1 && next.Approvals == len(next.Operators) {
		a.Say("warning: all operators must approve from then on: if one of them loses their key, no ceremony and no restore can ever be approved again")
	}
	if isDual(policy) {
		WarnOfOneApproval(a, next.Approvals)
	}
	a.Say("policy from then on: %s", policyText(policy))
	return RunCeremony(a, c, api.OperatorGovern, request, f, func(_ *cli.Session, o *fsm.Open) error {
		if o.Kind != fsm.CeremonyGovern || o.Proposal == nil {
			return fmt.Errorf("the node opened a %s ceremony", o.Kind)
		}
		got := fsm.OperatorSet{Cluster: next.Cluster, Number: next.Number, Approvals: o.Proposal.Approvals, Operators: o.Proposal.Operators}
		if got.Digest() != next.Digest() {
			return fmt.Errorf("the node proposes other operators or approvals than you asked for")
		}
		return wantPolicy(policy, o.Proposal)
	})
}

// proposed returns the set that a request leads to. Operators to remove may be given by name;
// proposed replaces the names in the request with fingerprints.
func proposed(set fsm.OperatorSet, request *api.GovernRequest) (fsm.OperatorSet, error) {
	next := fsm.OperatorSet{Cluster: set.Cluster, Number: set.Number + 1, Approvals: set.Approvals}
	if request.Approvals != 0 {
		next.Approvals = request.Approvals
	}
	remove := map[dkek.Fingerprint]bool{}
	for i, who := range request.Remove {
		at := slices.IndexFunc(set.Operators, func(o fsm.Operator) bool { return o.Name == who || o.Fingerprint().String() == who })
		if at < 0 {
			return next, cli.Hint("see nodectl operator list", fmt.Errorf("%.80q is no operator", who))
		}
		remove[set.Operators[at].Fingerprint()] = true
		request.Remove[i] = set.Operators[at].Fingerprint().String()
	}
	for _, o := range set.Operators {
		if !remove[o.Fingerprint()] {
			next.Operators = append(next.Operators, o)
		}
	}
	for _, o := range request.Add {
		next.Operators = append(next.Operators, fsm.Operator{Name: o.Name, Public: o.Public})
	}
	slices.SortFunc(next.Operators, func(a, b fsm.Operator) int {
		x, y := a.Fingerprint(), b.Fingerprint()
		return bytes.Compare(x[:], y[:])
	})
	request.Number = set.Number
	if err := next.Validate(); err != nil {
		return next, &cli.UsageError{Cause: err}
	}
	return next, nil
}

func operatorPin(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use: "pin", Short: "verify the changes of the operator set since the pinned one, and pin the newest", Args: cobra.NoArgs,
		Example: `  nodectl operator pin`,
		Long: `Follows the signed changes of the operator set from the one in the cluster file,
and writes the newest there. Commands that need it do the same by themselves.`,
		RunE: func(c *cobra.Command, _ []string) error {
			return a.InSession(c, func(ctx context.Context, s *cli.Session) error {
				set, err := PinnedOperators(ctx, s)
				if err != nil {
					return err
				}
				return a.Done(SetToWire(set), "pinned operator set %d: digest %s", set.Number, set.Digest())
			})
		},
	}
}
