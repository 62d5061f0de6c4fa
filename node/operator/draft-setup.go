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
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// setupRequest describes a new cluster, for PlanSetup. Package operator explains the fields.
type setupRequest struct {
	Name                       string
	Nodes                      []string
	People                     []api.OperatorKey
	Escrow                     []api.EscrowPerson
	Threshold, EscrowThreshold int
	NoEscrow, NoDualControl    bool
	Reason                     string
	Lifetime                   time.Duration
	NoWait                     bool
}

// PlanSetup checks prepared nodes, and returns the plan that makes them a cluster with a DKEK, an escrow and a
// backup.
func (dr *drafter) PlanSetup(ctx context.Context, s setupRequest) (*reviewedPlan, error) {
	codes, err := s.codes()
	if err != nil {
		return nil, err
	}
	draft := s.draft(codes)
	if file := dr.trust.File; file == nil || file.Cluster.ID == "" {
		err = dr.pinPrepared(ctx, codes[0], s.People)
	} else if !clusterfile.Has(file.Cluster.Members, draft.members[0].Endpoint) {
		err = hints.With("name a new file with --cluster or NODECTL_CLUSTER",
			fmt.Errorf("the cluster file %s exists, and does not have the node %s", dr.trust.Path, codes[0].Name))
	}
	if err != nil {
		return nil, err
	}
	own, err := dr.preparePlans(ctx)
	if err != nil {
		return nil, err
	}
	author := dr.firstOperator(s.People)
	makes := s.NoWait || author.Fingerprint().String() == own
	for checked := false; ; checked = true {
		p, err := dr.findSetup(ctx, draft)
		if err == nil && !checked && (p == nil || !p.Approved || dr.trust.File.Cluster.ID == "") {
			err = dr.checkPrepared(ctx, codes...)
		}
		if p != nil && err == nil {
			dr.forecast(ctx, p)
		}
		if p != nil || err != nil {
			return p, err
		} else if makes {
			return dr.newSetup(ctx, draft)
		} else if !checked {
			dr.say("waiting for %s, who is named first, to give the same command", author.Name)
		}
		if err := retry.Pause(ctx, postEvery); err != nil {
			return nil, err
		}
	}
}

// codes returns the nodes, sorted by name.
func (s setupRequest) codes() (codes []nodecode.Code, _ error) {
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

func (s setupRequest) draft(codes []nodecode.Code) planDraft {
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
func (dr *drafter) pinPrepared(ctx context.Context, first nodecode.Code, people []api.OperatorKey) error {
	state, err := dr.askPrepared(ctx, joiningMember(first).Endpoint, nil)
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
	dr.trust.File = &client.ClusterFile{
		Format: client.ClusterFormat, Cluster: api.Cluster{Members: members}, Operators: &set,
	}
	if err := dr.reconnect(); err != nil || !state.Member {
		return err
	}
	return dr.pinNewCluster(ctx)
}

func (dr *drafter) firstOperator(people []api.OperatorKey) fsm.Operator {
	for _, p := range people {
		if o, ok := plainSet(*dr.trust.File.Operators).Find(fsm.FingerprintOf(p.Public)); ok {
			return o
		}
	}
	return fsm.Operator{Name: "an operator"}
}

// findSetup returns a plan that does what the draft says, or nil. Of several, it takes the oldest with most approvals.
func (dr *drafter) findSetup(ctx context.Context, draft planDraft) (found *reviewedPlan, _ error) {
	plans, err := dr.Plans(ctx)
	var conflict error
	for _, p := range plans {
		if p.doc.Intention == draft.intention && err == nil {
			err = dr.syncPlan(ctx, p)
		}
		if !p.Approved && p.State == api.PlanDone { // reports are not signed; following the plan asks a majority
			p.State, p.Done = api.PlanStopped, 0
		}
		skipsJoins := p.doc.KCV != "" && len(clusterfile.Without(endpointsOf(draft.members), dr.trust.Members())) > 0
		if p.doc.Intention != draft.intention || skipsJoins || p.Refusal != nil && p.State != api.PlanDone {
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
func setupDifference(p *reviewedPlan, draft planDraft) string {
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

func (dr *drafter) newSetup(ctx context.Context, draft planDraft) (*reviewedPlan, error) {
	if cluster := dr.trust.File.Cluster; cluster.ID != "" {
		sharing, err := dr.client.DKEKStatus(ctx)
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
	return dr.newPlan(ctx, draft)
}
