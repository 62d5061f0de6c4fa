// Package draft writes the plans for a set-up, and for changes of members, the DKEK, clients and keys. Approvers do not
// rely on it: they review the steps.
package draft

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/nodecode"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/verbs"
)

// Drafter writes plans. It signs none.
type Drafter struct {
	*engine.Engine
	Verbs *verbs.Verbs // with the person as approver
}

// maxClockGap is how far the clocks of new nodes may differ. Beyond it the status of a cluster warns.
const maxClockGap = 10 * time.Second

func joiningMember(code nodecode.Code) plandoc.Member {
	return plandoc.Member{
		Endpoint: api.Endpoint{
			ID: code.ID.String(), Name: code.Name, Fingerprint: code.Fingerprint.String(),
			Address: cmp.Or(code.APIAddress, code.Address),
		},
		Joins: true, DeviceKind: code.DeviceKind, DeviceSerial: code.DeviceSerial,
	}
}

// sortedPeople returns a sorted copy, so that a command finds its plan again with the people in any order.
func sortedPeople(people []api.EscrowPerson) []api.EscrowPerson {
	byName := func(a, b api.EscrowPerson) int { return cmp.Compare(a.Name, b.Name) }
	return slices.SortedFunc(slices.Values(people), byName)
}

// checkPrepared returns all that would keep these nodes from becoming working members. It changes nothing.
// With requireAudit, or if the cluster's policy requires auditing, each node must also have a required audit sink.
func (dr *Drafter) checkPrepared(ctx context.Context, requireAudit bool, codes ...nodecode.Code) error {
	var peers, problems []string
	clockOffsets := map[string]time.Duration{} // of this machine's clock, by node
	states, hosted := map[string]api.SetupState{}, false
	if dr.Trust.File.Cluster.ID != "" {
		status, err := dr.Client.ClusterStatus(ctx)
		if err != nil {
			return err
		}
		peers = strings.Fields(status.Node.Address) // one address, or none if it is empty
		clockOffsets[status.Node.Name] = time.Until(status.Node.Time)
		hosted = status.HostLog != nil
		requireAudit = requireAudit || status.RequireAudit
	}
	for _, code := range codes {
		others := slices.Clone(peers)
		for _, other := range codes {
			if other != code {
				others = append(others, other.Address)
			}
		}
		state, err := dr.QuerySetupState(ctx, joiningMember(code).Endpoint, others)
		if err != nil {
			problems = append(problems, api.Plain(err.Error()))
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
	problems = slices.Concat(problems, dr.clockProblems(clockOffsets), dr.hostLogProblems(hosted, codes, states))
	if len(problems) > 0 {
		return cmp.Or(ctx.Err(), hints.Wrap("the plan has not begun: correct that, and give the same command again",
			errors.New(strings.Join(problems, "; "))))
	}
	return nil
}

func (dr *Drafter) nodeProblems(code nodecode.Code, state api.SetupState) []string {
	file := dr.Trust.File
	prepared := api.OperatorSet{Number: file.Operators.Number, Approvals: state.Approvals, Operators: state.Operators}
	switch {
	case state.Cluster != "" && state.Cluster != file.Cluster.ID:
		return []string{"it belongs to cluster " + state.Cluster}
	case plan.OperatorsWithoutClusterID(prepared).Ref() != plan.OperatorsWithoutClusterID(*file.Operators).Ref():
		problem := "nodectl node setup was given other operators or approvals there than the other nodes have"
		if file.Cluster.ID != "" { // RefreshPinsAndIdentify has pinned the present operators
			problem += ": copy your cluster file there, which is up to date now, " +
				"and repeat nodectl node setup --cluster FILE"
		}
		return []string{problem}
	case !state.Member && len(state.Problems) == 0 &&
		code.DeviceSerial != "" && state.DeviceSerial != code.DeviceSerial:
		return []string{"its device is not the one in its code: nodectl node setup prints the new code"}
	}
	return state.Problems
}

// clockProblems compares the fastest clock with the slowest and, if those agree, with this machine's.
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
