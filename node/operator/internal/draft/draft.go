// Package draft turns an operator's command into a plan, which is a list of steps that the operators review and sign
// once. It drafts plans that set up or restore a cluster, export keys, or change the members, the clients, the keys or
// the DKEK (device key encryption key).
//
// Start with the Plan methods of [Drafter], such as [Drafter.PlanSetup] and [Drafter.PlanClusterChange]. Each plan has
// an intention, a string that identifies the command. A repeated command uses the intention to find and resume its
// plan. If that plan cannot be resumed, a new one is drafted for the remaining work.
//
// Approvers do not trust the author's draft: they review the steps themselves. In this package, "the caller" is the
// operator who runs the command.
package draft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// A Drafter drafts plans for one operator. It does not sign them.
type Drafter struct {
	*engine.Engine
	Verbs *verbs.Verbs // performs single operations, with that operator as the approver
}

// maxClockGap is the largest difference allowed between the clocks of new nodes. The cluster status warns of more.
const maxClockGap = 10 * time.Second

// joiningMember returns a plan's entry for a new node, given the node code that "nodectl node setup" printed there.
func joiningMember(code nodecode.Code) plandoc.Member {
	return plandoc.Member{
		Endpoint: api.Endpoint{
			ID: code.ID.String(), Name: code.Name, Fingerprint: code.Fingerprint.String(),
			Address: cmp.Or(code.APIAddress, code.Address),
		},
		Joins: true, DeviceKind: code.DeviceKind, DeviceSerial: code.DeviceSerial,
	}
}

// sortedPeople returns a copy of people sorted by name, so that a repeated command matches its plan in any order.
func sortedPeople(people []api.EscrowPerson) []api.EscrowPerson {
	byName := func(a, b api.EscrowPerson) int { return cmp.Compare(a.Name, b.Name) }
	return slices.SortedFunc(slices.Values(people), byName)
}

// checkPrepared queries the nodes that "nodectl node setup" has prepared, and returns an error that lists the problems
// that would prevent them from becoming working members. It has no side effects.
// With requireAudit, or if the cluster's policy requires auditing, each node must also have a required audit sink.
func (dr *Drafter) checkPrepared(ctx context.Context, requireAudit bool, codes ...nodecode.Code) error {
	target := targetCluster{requireAudit: requireAudit}
	// If the cluster already exists, the new nodes are also checked against one of its members.
	if dr.Trust.File.Cluster.ID != "" {
		status, err := dr.Client.ClusterStatus(ctx)
		if err != nil {
			return err
		}
		target = targetCluster{
			peers:        strings.Fields(status.Node.Address), // one address, or none if it is empty
			clockOffsets: map[string]time.Duration{status.Node.Name: time.Until(status.Node.Time)},
			usesHostLog:  status.HostLog != nil,
			requireAudit: requireAudit || status.RequireAudit,
		}
	}
	_, err := dr.checkCanJoin(ctx, target, codes)
	return err
}

// A targetCluster describes the cluster that prepared nodes are to join.
type targetCluster struct {
	peers        []string                 // the addresses of members that the nodes must be able to reach
	clockOffsets map[string]time.Duration // how far members are ahead of the local clock, by name
	usesHostLog  bool                     // the cluster uses the replicated log of a host program
	requireAudit bool

	acceptsEitherLog bool // the cluster has no member left, so the new nodes determine the kind of log
}

// checkCanJoin implements [Drafter.checkPrepared]. It also returns what each node has reported, by name.
func (dr *Drafter) checkCanJoin(
	ctx context.Context, target targetCluster, codes []nodecode.Code,
) (map[string]api.SetupState, error) {
	var problems []string
	states, clockOffsets, requireAudit := map[string]api.SetupState{}, map[string]time.Duration{}, target.requireAudit
	maps.Copy(clockOffsets, target.clockOffsets)
	for _, code := range codes {
		others := slices.Clone(target.peers) // the addresses that this node must be able to reach
		for _, other := range codes {
			if other != code {
				others = append(others, other.Address)
			}
		}
		state, err := dr.QuerySetupState(ctx, joiningMember(code).Endpoint, others)
		if err != nil {
			problems = append(problems, api.Plain(hints.Explain(err)))
			continue
		}
		clockOffsets[code.Name], states[code.Name] = time.Until(state.Time), state
		for _, text := range dr.nodeProblems(code, state) {
			problems = append(problems, "node "+code.Name+": "+api.OneLine(text))
		}
		if text := sinkProblem(state); requireAudit && text != "" {
			problems = append(problems, "node "+code.Name+": "+text)
		}
	}

	problems = slices.Concat(problems,
		dr.clockProblems(clockOffsets), dr.hostLogProblems(target, codes, states))
	if len(problems) > 0 {
		const hint = "the plan has not started: fix the problem, and run the same command again"
		return nil, cmp.Or(ctx.Err(), hints.Wrap(hint, errors.New(strings.Join(problems, "; "))))
	}
	return states, nil
}

// nodeProblems compares the state that a prepared node reports with the caller's cluster file and the node's code, and
// returns the first mismatch. If there is none, it returns the problems that the node itself reports.
func (dr *Drafter) nodeProblems(code nodecode.Code, state api.SetupState) []string {
	file := dr.Trust.File
	// prepared is the operator set with which the node was set up. Ref identifies a set by its number and digest. The
	// number is copied from the file, so that only the operators and the required approvals can differ.
	prepared := api.OperatorSet{Number: file.Operators.Number, Approvals: state.Approvals, Operators: state.Operators}
	deviceChanged := code.DeviceSerial != "" && state.DeviceSerial != code.DeviceSerial
	switch {
	case state.Cluster != "" && state.Cluster != file.Cluster.ID:
		return []string{"it already belongs to cluster " + state.Cluster + ": use a node that has not joined a cluster"}
	case plan.OperatorsWithoutClusterID(prepared).Ref() != plan.OperatorsWithoutClusterID(*file.Operators).Ref():
		problem := fmt.Sprintf("it was set up with different operators or required approvals (%s) "+
			"than the other nodes (%s)", describeOperators(prepared), describeOperators(*file.Operators))
		if file.Cluster.ID != "" { // the cluster exists, so the file has been refreshed with its current operators
			problem += ": " + hints.For(cause.NodeSetupOutdated)
		} else {
			problem += ": " + hints.For(cause.NodeSetupsDiffer)
		}
		return []string{problem}
	case !state.Member && len(state.Problems) == 0 && deviceChanged:
		return []string{"its device does not match its node code: " + hints.For(cause.NodeCodeOutdated)}
	}
	return state.Problems
}

// describeOperators returns a text such as "2 of alice, bob, carol".
func describeOperators(set api.OperatorSet) string {
	var names []string
	for _, o := range set.Operators {
		names = append(names, o.Name)
	}
	slices.Sort(names)
	return fmt.Sprintf("%d of %s", set.Approvals, strings.Join(names, ", "))
}

// clockProblems compares the node clock that is furthest ahead with the one that is furthest behind and, if those
// agree, with the local clock. offsets holds each node's offset from the local clock.
func (dr *Drafter) clockProblems(offsets map[string]time.Duration) []string {
	var fastest, slowest string
	for name, offset := range offsets {
		if fastest == "" || offset > offsets[fastest] {
			fastest = name
		}
		if slowest == "" || offset < offsets[slowest] {
			slowest = name
		}
	}

	gap, comparedWith := offsets[fastest]-offsets[slowest], slowest
	if gap <= maxClockGap {
		gap, comparedWith = offsets[fastest].Abs(), "this machine"
		if gap <= max(dr.ClockSkew, maxClockGap) {
			return nil
		}
	}
	return []string{fmt.Sprintf("the clocks of %s and %s differ by %s: synchronise them, for example with NTP",
		fastest, comparedWith, words.Duration(gap.Round(time.Second)))}
}
