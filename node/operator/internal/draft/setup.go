package draft

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/operator/describe"
	"github.com/keycustodian/keycustodian/node/operator/internal/engine"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// This file drafts the plan that sets up a cluster. A plan is a signed list of steps, which its author executes and the
// other operators approve. Each operator has a local cluster file, dr.Trust.File. To pin a node or an operator is to
// record its key in that file, so that no node can substitute another key later.

// A Setup describes a new cluster for [Drafter.PlanSetup]. The fields are documented in package operator.
type Setup struct {
	Name                       string
	Nodes                      []string // the codes that "nodectl node setup" printed when it prepared each node
	People                     []api.OperatorKey
	Escrow                     []api.EscrowPerson
	Threshold, EscrowThreshold int
	NoEscrow, NoDualControl    bool
	Reason                     string
	NotLost                    []string
	Lifetime                   time.Duration
	NoWait                     bool
	DKEK                       *DKEKSource // nil generates a DKEK instead of importing one
	RequireAudit               *bool       // nil if the operator has not decided
	OfferAudit                 func(context.Context) (bool, error)
}

// PlanSetup checks the prepared nodes, and returns a plan that turns them into a cluster with a DKEK, an escrow (unless
// s.NoEscrow is set) and a backup.
//
// Every operator calls PlanSetup with an equivalent Setup. The first operator in s.People creates the plan. Unless
// s.NoWait is set, the others block until a plan appears that matches their own draft.
func (dr *Drafter) PlanSetup(ctx context.Context, s Setup) (*engine.ReviewedPlan, error) {
	codes, err := s.parseNodeCodes()
	if err != nil {
		return nil, err
	}
	codes = dr.withVoterFirst(ctx, codes)
	firstNode := joiningMember(codes[0]).Endpoint
	requireAudit := s.RequireAudit != nil && *s.RequireAudit

	// Pin the first node and the operators. The cluster file has a cluster ID only once the cluster exists.
	if file := dr.Trust.File; file == nil || file.Cluster.ID == "" {
		err = dr.pinPrepared(ctx, codes[0], s.People)
	} else if !clusterfile.ContainsMember(file.Cluster.Members, firstNode) {
		err = hints.Wrap("specify a new file with --cluster or NODECTL_CLUSTER",
			fmt.Errorf("the cluster file %s already exists, and does not list node %s", dr.Trust.Path, codes[0].Name))
	}
	if err != nil {
		return nil, err
	}
	ownFingerprint, err := dr.RefreshPinsAndIdentify(ctx)
	if err != nil {
		return nil, err
	}

	// Draft the steps.
	if s.DKEK, err = dr.pickEscrow(ctx, s.DKEK, isSetupOf(firstNode)); err != nil {
		return nil, err
	}
	draft, err := dr.draftSetup(ctx, s, codes)
	if err != nil {
		return nil, err
	}
	if requireAudit {
		draft = withRequiredAudit(draft)
	}

	author := dr.firstOperator(s.People)
	isAuthor := s.NoWait || author.Fingerprint().String() == ownFingerprint
	// Poll for a matching plan. If there is none, the author creates it.
	for firstTry := true; ; firstTry = false {
		p, err := dr.findSetupPlan(ctx, draft, s.RequireAudit == nil)
		if err != nil {
			return p, err
		}
		// Check once that the nodes are ready to become members. Skip the check if the caller is resuming a plan that
		// they have already approved, and the cluster exists.
		notBegun := p == nil || !p.Approved || dr.Trust.File.Cluster.ID == ""
		if firstTry && notBegun {
			if err := dr.checkPrepared(ctx, requireAudit, codes...); err != nil {
				if dr.Trust.File.Cluster.ID != "" {
					return p, err
				}
				// The check also fails if the author has created the cluster in the meantime. If so, start again.
				if pinErr := dr.pinPrepared(ctx, codes[0], s.People); pinErr != nil || dr.Trust.File.Cluster.ID == "" {
					return p, err
				}
				return dr.PlanSetup(ctx, s)
			}
		}

		if p != nil {
			dr.AddForecast(ctx, p)
		} else if isAuthor {
			if p, err = dr.newSetupPlan(ctx, s, draft); err != nil {
				return p, err
			}
		}
		if p != nil {
			dr.AddCardWarnings(p, draft.CardWarnings)
			return p, nil
		} else if firstTry {
			dr.Infof("waiting for %s, who is listed first, to run the same command; if they are away, "+
				"everybody must list another person first", author.Name)
		}
		if err := retry.Sleep(ctx, engine.PostInterval); err != nil {
			return nil, err
		}
	}
}

// parseNodeCodes validates the nodes and the escrow options in s, and returns the node codes sorted by name.
func (s Setup) parseNodeCodes() ([]nodecode.Code, error) {
	if len(s.Nodes) == 0 || len(s.Nodes) > fsm.MaxVoters {
		return nil, session.Invalidf("setting up a cluster requires 1 to %d nodes", fsm.MaxVoters)
	} else if s.NoEscrow != (len(s.Escrow) == 0) {
		return nil, session.Invalidf("exactly one of Escrow and NoEscrow must be set")
	}
	return parseDistinctCodes(s.Nodes)
}

// parseDistinctCodes parses the codes of different nodes, and returns them sorted by name.
func parseDistinctCodes(texts []string) (codes []nodecode.Code, _ error) {
	for i, text := range texts {
		c, err := nodecode.Parse(text)
		if err != nil {
			return nil, session.Invalidf("node %d: %w", i+1, err)
		}
		for _, o := range codes {
			sameDevice := c.DeviceSerial != "" && o.DeviceKind == c.DeviceKind && o.DeviceSerial == c.DeviceSerial
			if o.Name == c.Name || o.Address == c.Address || sameDevice {
				return nil, session.Invalidf("the nodes %s and %s have the same name, address or device: "+
					"each node needs its own, and must be listed only once",
					o.Name, c.Name)
			}
		}
		codes = append(codes, c)
	}
	slices.SortFunc(codes, func(a, b nodecode.Code) int { return cmp.Compare(a.Name, b.Name) })
	return codes, nil
}

// draftSetup returns a draft with all steps of a set-up, including any that are already done. Init starts the cluster
// on the first node, the others join, and Create generates or imports the DKEK.
func (dr *Drafter) draftSetup(ctx context.Context, s Setup, codes []nodecode.Code) (_ engine.Draft, err error) {
	first := codes[0].ID.String()
	d := engine.Draft{Intention: "cluster setup", Reason: s.Reason, NotLost: s.NotLost, Lifetime: s.Lifetime}
	d.Steps = []plan.Terms{&plan.Init{Name: cmp.Or(s.Name, "keycustodian"), Node: first, DualControl: !s.NoDualControl}}
	for i, code := range codes {
		d.Members = append(d.Members, joiningMember(code))
		if i > 0 {
			d.Steps = append(d.Steps, &plan.Join{Node: code.ID.String()})
		}
	}

	if s.NoEscrow && engine.HasSoleHardwareNode(d.Members) {
		return d, session.Invalidf("a sole node with hardware requires an escrow, because it does not store the DKEK")
	}

	d.CardWarnings = map[string][]string{}
	// An adoption is a step that registers, as keys of the cluster, the keys that a node's card already contains.
	adoptions, err := dr.draftAdoptions(ctx, &s, codes, d.CardWarnings)
	if err != nil {
		return d, err
	}
	create := &plan.Create{Threshold: cmp.Or(s.Threshold, len(codes)/2+1), DualControl: !s.NoDualControl}
	if create.From, err = s.DKEK.resolve(d.Members, dr.Trust.File.Operators.Operators, "" /* any DKEK */); err != nil {
		return d, err
	}
	d.Steps = append(d.Steps, create)

	if !s.NoEscrow {
		people := sortedPeople(s.Escrow)
		threshold := cmp.Or(s.EscrowThreshold, len(people)/2+1)
		d.Steps = append(d.Steps, &plan.Escrow{Threshold: threshold, People: people, Writer: first})
	}
	d.Steps = append(append(d.Steps, adoptions...), &plan.Backup{})
	return d, nil
}

// pinPrepared pins the first node and the operators with which it was prepared, all of whom must be in people. If the
// node is already a member of a cluster, it pins that cluster too.
func (dr *Drafter) pinPrepared(ctx context.Context, first nodecode.Code, people []api.OperatorKey) error {
	state, err := dr.pinPreparedOperators(ctx, first, people)
	if err != nil || !state.Member {
		return err // nil if there is no cluster to pin yet
	}
	return dr.PinNewCluster(ctx)
}

// pinPreparedOperators is like [Drafter.pinPrepared], but pins no cluster, and returns what the node has reported.
func (dr *Drafter) pinPreparedOperators(
	ctx context.Context, first nodecode.Code, people []api.OperatorKey,
) (api.SetupState, error) {
	state, err := dr.QuerySetupState(ctx, joiningMember(first).Endpoint, nil)
	if err != nil {
		return state, err
	}
	set := trust.OperatorSetToWire(
		plan.OperatorsWithoutClusterID(api.OperatorSet{Approvals: state.Approvals, Operators: state.Operators}))
	for _, o := range set.Operators {
		same := func(p api.OperatorKey) bool { return p.Name == o.Name && bytes.Equal(p.Public, o.Public) }
		if !slices.ContainsFunc(people, same) {
			return state, cause.PersonFileMissing.New(
				"node %s was set up with operator %.63q (key %s), whose .person file you did not pass", first.Name,
				o.Name, o.Fingerprint)
		}
	}
	members := []api.Endpoint{joiningMember(first).Endpoint}
	dr.Trust.File = &client.ClusterFile{
		Format: client.ClusterFormat, Cluster: api.Cluster{Members: members}, Operators: &set,
	}
	return state, dr.Reconnect()
}

// firstOperator returns the first of people who is a pinned operator, or a placeholder for use in messages.
func (dr *Drafter) firstOperator(people []api.OperatorKey) fsm.Operator {
	for _, p := range people {
		if o, ok := plan.OperatorsWithoutClusterID(*dr.Trust.File.Operators).Find(fsm.FingerprintOf(p.Public)); ok {
			return o
		}
	}
	return fsm.Operator{Name: "an operator"}
}

// findSetupPlan returns an existing plan that matches draft, or nil. If several match, it returns the oldest of those
// with the most approvals. If none matches but another operator is running a conflicting set-up, it returns an error.
// With anyAudit, a plan also matches if it adds required auditing, which its author may have chosen at a prompt.
// The first error in listing or synchronising the plans does not stop the search, and is returned with the result.
func (dr *Drafter) findSetupPlan(
	ctx context.Context, draft engine.Draft, anyAudit bool,
) (found *engine.ReviewedPlan, _ error) {
	plans, err := dr.ListPlans(ctx)
	var conflictErr error
	for _, p := range plans {
		if p.Doc.Intention == draft.Intention && err == nil {
			err = dr.SyncPlan(ctx, p)
		}
		// Progress reports are unsigned, so a claim that the plan is done may be forged. Unless the caller has approved
		// the plan, treat it as not started. Running it then confirms its progress with a majority of the nodes.
		if !p.Approved && p.State == api.PlanDone {
			p.State, p.Done = api.PlanStopped, 0
		}

		// Ignore a plan that is not a set-up or cannot complete this one.
		notJoined := clusterfile.SubtractMembers(plan.MemberEndpoints(draft.Members), dr.Trust.Members())
		skipsJoins := p.Doc.KCV != "" && len(notJoined) > 0 // a plan drafted after the DKEK exists has no Join steps
		refused := p.Refusal != nil && p.State != api.PlanDone
		if p.Doc.Intention != draft.Intention || skipsJoins || refused {
			continue
		}

		expected := draft
		if anyAudit && planRequiresAudit(p) {
			expected = withRequiredAudit(draft)
		}
		if difference := setupDifference(p, expected); difference == "" {
			if found == nil || len(p.Reports) >= len(found.Reports) { // the plans come newest first
				found = p
			}
		} else if p.State == api.PlanRunning && !p.Mine {
			conflictErr = cause.SetupPlansDiffer.Wrap(
				fmt.Errorf("the plan of %s differs from your command in %s", p.Author, difference), p.Author)
		}
	}
	if found != nil {
		return found, err
	}
	return nil, cmp.Or(err, conflictErr)
}

// setupDifference describes the first difference between p and draft, or returns "" if they match.
func setupDifference(p *engine.ReviewedPlan, draft engine.Draft) string {
	steps := remainingSteps(draft, p.Doc.Cluster, p.Doc.KCV)
	if !slices.Equal(p.Doc.Members, draft.Members) {
		return "the nodes"
	}
	for i, s := range steps[:min(len(steps), len(p.Steps))] {
		if encoded, _ := plan.EncodeStep(s); !reflect.DeepEqual(encoded, p.Doc.Steps[i]) {
			return p.Steps[i].String()
		}
	}
	if len(steps) != len(p.Steps) {
		return "the number of steps"
	}
	return ""
}

// remainingSteps returns the steps of draft without those that a cancelled or expired plan has already completed.
// cluster is the cluster ID and kcv is the DKEK's check value; each is empty if it does not exist yet.
//
// The steps begin with Init, a Join for each further member, and Create. The escrow, the adoptions and the backup
// follow, and are never skipped here.
func remainingSteps(draft engine.Draft, cluster, kcv string) []plan.Terms {
	switch {
	case cluster == "":
		return draft.Steps
	case kcv == "":
		return draft.Steps[1:] // skip Init
	}
	return draft.Steps[len(draft.Members)+1:] // skip Init, the Join steps and Create
}

// newSetupPlan creates a plan from the remaining steps of draft, with the caller as its author.
func (dr *Drafter) newSetupPlan(ctx context.Context, s Setup, draft engine.Draft) (*engine.ReviewedPlan, error) {
	draft, err := dr.chooseAudit(ctx, s, draft)
	if err != nil {
		return nil, err
	}
	if cluster := dr.Trust.File.Cluster; cluster.ID != "" {
		sharing, err := dr.Client.DKEKStatus(ctx)
		if err != nil {
			return nil, err
		}
		// The set-up can continue on an existing cluster only if the command names all of its members. It can add
		// further nodes only until the DKEK exists.
		named := plan.MemberEndpoints(draft.Members)
		tooLateToJoin := sharing.KCV != "" && len(named) > len(cluster.Members)
		if len(clusterfile.SubtractMembers(cluster.Members, named)) > 0 || tooLateToJoin {
			hint := hints.For(cause.ClusterHasOtherNodes)
			if sharing.KCV == "" {
				hint = "the cluster has no DKEK and no keys yet: " +
					"wipe its nodes, move the cluster files away, and start again"
			}
			return nil, hints.Wrap(hint, errors.New("the cluster already exists with different members"))
		}
		policy, err := dr.Client.PolicyShow(ctx)
		if err != nil {
			return nil, err
		} else if describe.IsRebuilding(policy) {
			return nil, cause.RebuildUnfinished.New("the cluster is being rebuilt")
		}
		draft.Steps = remainingSteps(draft, cluster.ID, sharing.KCV)
	}
	return dr.NewPlan(ctx, draft)
}
