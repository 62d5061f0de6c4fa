package operator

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
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/cluster/nodecode"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// Setup describes a new cluster, for [Operator.PlanSetup].
type Setup struct {
	// Name is that of the cluster; "" is "keycustodian".
	Name string
	// Nodes are the codes that nodectl node setup has printed.
	Nodes []string
	// People must include all operators that the nodes were given. The first operator among them makes the plan.
	People []api.OperatorKey
	// Escrow names who gets a share of the escrow. It must be empty exactly if NoEscrow is set.
	Escrow []api.EscrowPerson
	// Threshold and EscrowThreshold are how many nodes, and how many people, can rebuild the DKEK; 0 is a majority.
	Threshold, EscrowThreshold int
	NoEscrow, NoDualControl    bool
	Reason                     string
	// Lifetime is that of the plan; 0 is a day.
	Lifetime time.Duration
	// NoWait makes a plan instead of waiting for that of the first operator.
	NoWait bool
}

// PlanSetup checks prepared nodes, and returns the plan that makes them a cluster with a DKEK, an escrow and a backup.
// Every operator calls it with the same Setup, and all get the same plan. It changes nothing at the nodes.
//
// [Config].Cluster is nil until following the plan has written it to [Config].Path. Until then [Config].Client only
// supplies the key and the way to connect: the Operator replaces it, so call [Operator.Close].
func (op *Operator) PlanSetup(ctx context.Context, s Setup) (*Plan, error) {
	codes, err := s.codes()
	if err != nil {
		return nil, err
	}
	draft := s.draft(codes)
	if file := op.trust.File; file == nil || file.Cluster.ID == "" {
		err = op.pinPrepared(ctx, codes[0], s.People)
	} else if !clusterfile.Has(file.Cluster.Members, draft.members[0].Endpoint) {
		err = hints.With("name a new file with --cluster or NODECTL_CLUSTER",
			fmt.Errorf("the cluster file %s exists, and does not have the node %s", op.trust.Path, codes[0].Name))
	}
	if err != nil {
		return nil, err
	}
	own, err := op.preparePlans(ctx)
	if err != nil {
		return nil, err
	}
	author := op.firstOperator(s.People)
	makes := s.NoWait || author.Fingerprint().String() == own
	for checked := false; ; checked = true {
		p, err := op.findSetup(ctx, draft)
		if err == nil && !checked && (p == nil || !p.Approved || op.trust.File.Cluster.ID == "") {
			err = op.checkPrepared(ctx, codes...)
		}
		if p != nil && err == nil {
			op.forecast(ctx, p)
		}
		if p != nil || err != nil {
			return p, err
		} else if makes {
			return op.newSetup(ctx, draft)
		} else if !checked {
			op.say("waiting for %s, who is named first, to give the same command", author.Name)
		}
		if err := retry.Pause(ctx, postEvery); err != nil {
			return nil, err
		}
	}
}

// codes returns the nodes, sorted by name.
func (s Setup) codes() (codes []nodecode.Code, _ error) {
	if len(s.Nodes) == 0 || len(s.Nodes) > fsm.MaxVoters {
		return nil, invalid("a cluster is set up with 1 to %d nodes", fsm.MaxVoters)
	} else if s.NoEscrow != (len(s.Escrow) == 0) {
		return nil, invalid("give either Escrow or NoEscrow")
	}
	for i, text := range s.Nodes {
		c, err := nodecode.Parse(text)
		if err != nil {
			return nil, invalid("node %d: %w", i+1, err)
		}
		for _, o := range codes {
			sameDevice := c.DeviceSerial != "" && o.DeviceKind == c.DeviceKind && o.DeviceSerial == c.DeviceSerial
			if o.Name == c.Name || o.Address == c.Address || sameDevice {
				return nil, invalid("the nodes %s and %s have the same name, address or device", o.Name, c.Name)
			}
		}
		codes = append(codes, c)
	}
	slices.SortFunc(codes, func(a, b nodecode.Code) int { return cmp.Compare(a.Name, b.Name) })
	return codes, nil
}

func (s Setup) draft(codes []nodecode.Code) planDraft {
	first := codes[0].ID.String()
	d := planDraft{intention: "cluster setup", reason: s.Reason, lifetime: s.Lifetime}
	d.steps = []step{&initStep{Name: cmp.Or(s.Name, "keycustodian"), Node: first, DualControl: !s.NoDualControl}}
	for i, code := range codes {
		if d.members = append(d.members, joiningMember(code)); i > 0 {
			d.steps = append(d.steps, &joinStep{Node: code.ID.String()})
		}
	}
	d.steps = append(d.steps, &createStep{Threshold: cmp.Or(s.Threshold, len(codes)/2+1), DualControl: !s.NoDualControl})
	if !s.NoEscrow {
		people := slices.Clone(s.Escrow)
		slices.SortFunc(people, func(a, b api.EscrowPerson) int { return cmp.Compare(a.Name, b.Name) })
		threshold := cmp.Or(s.EscrowThreshold, len(people)/2+1)
		d.steps = append(d.steps, &escrowStep{Threshold: threshold, People: people, Writer: first})
	}
	d.steps = append(d.steps, &backupStep{})
	return d
}

// pinPrepared pins the first node and its operators, who must be among the people that the caller knows.
func (op *Operator) pinPrepared(ctx context.Context, first nodecode.Code, people []api.OperatorKey) error {
	state, err := op.askPrepared(ctx, joiningMember(first).Endpoint, nil)
	if err != nil {
		return err
	}
	set := trust.SetToWire(plainSet(api.OperatorSet{Approvals: state.Approvals, Operators: state.Operators}))
	for _, o := range set.Operators {
		same := func(p api.OperatorKey) bool { return p.Name == o.Name && bytes.Equal(p.Public, o.Public) }
		if !slices.ContainsFunc(people, same) {
			return hints.With("name the person file of every operator, as you got it from that person",
				fmt.Errorf("node %s has the operator %.63q with the key %s, which you have not named",
					first.Name, o.Name, o.Fingerprint))
		}
	}
	members := []api.Endpoint{joiningMember(first).Endpoint}
	op.trust.File = &client.ClusterFile{
		Format: client.ClusterFormat, Cluster: api.Cluster{Members: members}, Operators: &set,
	}
	if err := op.reconnect(); err != nil || !state.Member {
		return err
	}
	return op.pinNewCluster(ctx)
}

func (op *Operator) firstOperator(people []api.OperatorKey) fsm.Operator {
	for _, p := range people {
		if o, ok := plainSet(*op.trust.File.Operators).Find(fsm.FingerprintOf(p.Public)); ok {
			return o
		}
	}
	return fsm.Operator{Name: "an operator"}
}

// findSetup returns a plan that does what the draft says, or nil. Of several, it takes the oldest with most approvals.
func (op *Operator) findSetup(ctx context.Context, draft planDraft) (found *Plan, _ error) {
	plans, err := op.Plans(ctx)
	var conflict error
	for _, p := range plans {
		if p.Intention == draft.intention && err == nil {
			err = op.syncPlan(ctx, p)
		}
		if !p.Approved && p.State == api.PlanDone { // reports are not signed; following the plan asks a majority
			p.State, p.Done = api.PlanStopped, 0
		}
		skipsJoins := p.doc.KCV != "" && len(clusterfile.Without(endpointsOf(draft.members), op.trust.Members())) > 0
		if p.Intention != draft.intention || skipsJoins || p.Refusal != nil && p.State != api.PlanDone {
			continue
		}
		if difference := setupDifference(p, draft); difference == "" {
			if found == nil || len(p.Reports) >= len(found.Reports) {
				found = p
			}
		} else if p.State == api.PlanRunning && !p.Mine {
			conflict = hints.With("compare the node codes, person files and flags with "+p.Author,
				fmt.Errorf("the plan of %s differs from your command in %s", p.Author, difference))
		}
	}
	if found != nil {
		return found, err
	}
	return nil, cmp.Or(err, conflict)
}

// setupDifference names where a plan differs from a draft, or returns "".
func setupDifference(p *Plan, draft planDraft) string {
	steps := stepsLeft(draft, p.doc.Cluster, p.doc.KCV)
	if !slices.Equal(p.doc.Members, draft.members) {
		return "the nodes"
	} else if len(steps) != len(p.steps) {
		return "the number of steps"
	}
	for i, s := range steps {
		if encoded, _ := encodeStep(s); !reflect.DeepEqual(encoded, p.doc.Steps[i]) {
			return p.steps[i].String()
		}
	}
	return ""
}

// stepsLeft omits what a plan has done that was cancelled or has expired: the cluster, or also its DKEK.
func stepsLeft(draft planDraft, cluster, kcv string) []step {
	switch {
	case cluster == "":
		return draft.steps
	case kcv == "":
		return draft.steps[1:]
	}
	return draft.steps[len(draft.members)+1:]
}

func (op *Operator) newSetup(ctx context.Context, draft planDraft) (*Plan, error) {
	if cluster := op.trust.File.Cluster; cluster.ID != "" {
		sharing, err := op.client.DKEKStatus(ctx)
		if err != nil {
			return nil, err
		}
		named := endpointsOf(draft.members)
		if len(clusterfile.Without(cluster.Members, named)) > 0 ||
			sharing.KCV != "" && len(named) > len(cluster.Members) {
			return nil, hints.With("nodectl cluster members lists them; to add a node, see docs/tasks/members.md",
				errors.New("the cluster exists already, with other members"))
		}
		draft.steps = stepsLeft(draft, cluster.ID, sharing.KCV)
	}
	return op.newPlan(ctx, draft)
}

// createStep generates the DKEK, and gives every member of the plan a share and a provisioned device.
type createStep struct {
	Threshold   int  `json:"threshold"`
	DualControl bool `json:"dual_control"` // the policy must have it
}

func (s *createStep) describe(at *planned) (stepFacts, error) {
	n := len(at.plan.doc.Members)
	facts := stepFacts{
		text:     fmt.Sprintf("generate the DKEK, shared %d of %d, and provision the devices", s.Threshold, n),
		final:    "the devices are initialised, which erases a DKEK that is on them",
		ceremony: fsm.CeremonyCreate, fields: []string{"Plan"}, reshares: true, newDKEK: true,
	}
	for _, m := range at.plan.doc.Members {
		facts.seesDKEK = append(facts.seesDKEK, m.Name)
	}
	if s.Threshold == n {
		facts.warnings = []string{"after the loss of one node, only an escrow can provision a device again"}
	}
	if !slices.ContainsFunc(at.plan.doc.Steps, func(s plandoc.Step) bool { return s.Kind == "escrow" }) {
		facts.warnings = append(facts.warnings, "without an escrow, no backup helps once too many nodes are lost")
	}
	if !s.DualControl || at.operators.Approvals < 2 {
		facts.warnings = append(facts.warnings, "one operator alone can add clients and nodes, and destroy keys")
	}
	if s.Threshold <= n/2 || s.Threshold > n {
		return facts, fmt.Errorf("the threshold must be from %d to %d", n/2+1, n)
	}
	return facts, nil
}

func (s *createStep) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	status, err := v.status(ctx)
	return status.DKEK.Epoch > 0, err
}

func (s *createStep) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	return r.op.CreateDKEK(ctx, api.CreateDKEKRequest{Threshold: s.Threshold, CeremonyTerms: at.ceremonyTerms()})
}

func (s *createStep) permits(r *planRun, at *planned, o *fsm.Open) error {
	return cmp.Or(
		r.op.checkSharing(o, sharing{holders: endpointsOf(at.plan.doc.Members)}),
		checkEqual("threshold", o.Plan.Threshold, s.Threshold),
		checkEqual("number of dealers", len(o.Plan.Dealers), len(o.Plan.Holders)),
	)
}

// guard checks the policy, which until now was only the word of the first node.
func (s *createStep) guard(ctx context.Context, r *planRun, _ *planned, _ *fsm.Open) error {
	if !s.DualControl {
		return nil
	}
	on, err := r.majority(ctx, func(ctx context.Context, _ *planView) (bool, error) {
		policy, err := r.op.client.PolicyShow(ctx)
		return policy.DualControl != nil && *policy.DualControl, err
	})
	if err == nil && !on {
		return hints.With("if you began it so: nodectl operator policy --dual-control, and then this command again",
			fmt.Errorf("%w: the cluster was begun without dual control", ErrPlanDiffers))
	}
	return err
}
