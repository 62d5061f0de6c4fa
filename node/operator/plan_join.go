package operator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/caller/retry"
	"github.com/keycustodian/keycustodian/internal/caller/trust"
	"github.com/keycustodian/keycustodian/internal/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/internal/cluster/plandoc"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// joinTokenSeconds is short, since a token is delivered as soon as it is made.
const joinTokenSeconds = 600

// initStep makes a cluster of one prepared node.
type initStep plandoc.Init

func (s *initStep) describe(at *planned) (stepFacts, error) {
	m, err := at.plan.member(s.Node)
	if at.index > 0 || at.plan.doc.Cluster != "" {
		err = errors.New("only the first step of a plan for a new cluster can begin it")
	} else if wrong := fsm.CheckName(s.Name); wrong != nil {
		err = wrong
	}
	set := at.operators
	facts := stepFacts{evidence: byCaller, text: fmt.Sprintf("begin the cluster %s at %s", s.Name, m.Name)}
	for _, o := range set.Operators {
		facts.details = append(facts.details, fmt.Sprintf("operator %s, key %s", o.Name, o.Fingerprint()))
	}
	control := fmt.Sprintf("%d of %d must approve each ceremony", set.Approvals, len(set.Operators))
	if s.DualControl && set.Approvals > 1 {
		control += ", and dual control is on"
	}
	facts.details = append(facts.details, control)
	return facts, err
}

// done also pins the cluster, as soon as that exists.
func (s *initStep) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	if v.op.trust.File.Cluster.ID != "" {
		return true, nil
	}
	state, err := v.op.client.SetupCheck(ctx, api.SetupCheckRequest{})
	if err != nil || !state.Member {
		m, _ := at.plan.member(s.Node)
		return false, unprepared(m.Endpoint, err)
	}
	return true, v.op.pinNewCluster(ctx)
}

func (s *initStep) do(ctx context.Context, r *planRun, _ *planned) (api.Ceremony, error) {
	request, err := r.enterRequest("give the same command")
	if err == nil {
		_, err = r.op.client.SetupEnter(ctx, request)
	}
	return api.Ceremony{}, err
}

// pinNewCluster completes the cluster file, and writes it. Its operators and its one member stay as they are.
func (op *Operator) pinNewCluster(ctx context.Context) error {
	shown, err := op.client.ClusterShow(ctx)
	if err != nil {
		return err
	}
	id, err := trust.ParseClusterID(shown.ID)
	if err != nil {
		return err
	}
	file := *op.trust.File
	set := trust.SetToWire(trust.MakeSet(id, 1, file.Operators.Approvals, file.Operators.Operators))
	if pinned, err := op.client.OperatorList(ctx); err != nil || pinned.Digest != set.Digest {
		return cmp.Or(err, errors.New("the node is in a cluster with other operators or a changed policy: "+
			"get the cluster file from one of its operators"))
	}
	file.Operators, file.Cluster.ID, file.Cluster.Name, file.Cluster.Incarnation = &set, id.String(), shown.Name, 1
	if err := writeNewClusterFile(op.trust.Path, &file); err != nil {
		return err
	}
	*op.trust.File = file
	return op.reconnect()
}

// writeNewClusterFile replaces no file. Another operator who shares the path may have been faster.
func writeNewClusterFile(path string, file *client.ClusterFile) error {
	if path == "" {
		return nil
	} else if isAbsent(path) {
		if err := makeFolder(filepath.Dir(path)); err != nil {
			return err
		}
		return file.Write(path)
	}
	present, err := client.ReadClusterFile(path)
	if err == nil && present.Cluster.ID != file.Cluster.ID {
		return fmt.Errorf("%s belongs to another cluster, and is not overwritten", path)
	}
	return err
}

// enterRequest returns the plan with its approvals, or a [stepWaits] that says what the other operators do.
func (r *planRun) enterRequest(others string) (api.SetupEnterRequest, error) {
	request := api.SetupEnterRequest{Plan: r.plan.content}
	var missing []fsm.Operator
	for _, o := range r.doing.operators.Operators {
		report := reportOf(r.reports(), o.Fingerprint().String())
		if report.Signature != nil && report.State != api.PlanCancelled {
			request.Signatures = append(request.Signatures, report.Signature)
		} else {
			missing = append(missing, o)
		}
	}
	if have, needed := len(request.Signatures), r.plan.doc.Operators.Approvals; have < needed {
		return request, stepWaits(fmt.Sprintf("%d of %d approvals; other operators %s; %s",
			have, needed, others, r.notApprovedBy(missing)))
	}
	return request, nil
}

// joinStep makes a join token, and gives it to a prepared node.
type joinStep struct {
	Node string `json:"node"`

	token string // kept for another try in the same process
}

func (s *joinStep) describe(at *planned) (stepFacts, error) {
	m, err := at.plan.member(s.Node)
	if err == nil && !m.Joins {
		err = fmt.Errorf("%s is not a new member", m.Name)
	}
	return stepFacts{text: "let " + m.Name + " join", ceremony: fsm.CeremonyChange, fields: []string{"Permit"}}, err
}

func (s *joinStep) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	want, _ := at.plan.member(s.Node)
	// Only pinned members are asked about later steps. A node that hid this one could confirm them alone.
	if !clusterfile.Has(v.op.trust.Members(), want.Endpoint) {
		return false, nil
	}
	status, err := v.status(ctx)
	return slices.ContainsFunc(status.Members, func(m api.Member) bool {
		return m.ID == want.ID && m.Fingerprint == want.Fingerprint && m.Suffrage == "voter"
	}), err
}

// attend pins the new member.
func (s *joinStep) attend(ctx context.Context, r *planRun, _ *planned) error {
	if _, err := r.op.preparePlans(ctx); err != nil {
		return err
	}
	return r.acceptMembers()
}

func (s *joinStep) tokenRequest(at *planned) api.TokenCreateRequest {
	m, _ := at.plan.member(s.Node)
	return api.TokenCreateRequest{Name: m.Name, ExpiresSeconds: joinTokenSeconds}
}

func (s *joinStep) permits(_ *planRun, at *planned, o *fsm.Open) error {
	if o.Permit == nil || !permitsOnly(o.Permit, s.tokenRequest(at)) {
		return errors.New("it permits something else than the join token of this step")
	}
	return nil
}

func (s *joinStep) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	request, err := r.enterRequest(fmt.Sprintf("run nodectl plan approve %.16s", r.plan.id))
	if err != nil {
		return none, err
	}
	m, _ := at.plan.member(s.Node)
	node, err := r.op.client.For(api.Cluster{Members: []api.Endpoint{m.Endpoint}})
	if err != nil {
		return none, err
	}
	defer node.Close()
	catchesUp := stepWaits("waiting until " + m.Name + " has caught up, and votes")
	switch state, err := node.SetupCheck(ctx, api.SetupCheckRequest{}); {
	case state.Member && state.Cluster != r.op.trust.File.Cluster.ID:
		return none, fmt.Errorf("%s is in another cluster", m.Name)
	case state.Member, retry.IsTransient(err) && errors.As(err, new(*api.Error)):
		return none, catchesUp
	case err != nil:
		return none, unprepared(m.Endpoint, err)
	}
	if s.token == "" {
		if s.token, _, err = r.op.CreateJoinToken(ctx, s.tokenRequest(at), r.sponsorFor(ctx, m.ID)); err != nil {
			return none, err
		}
	}
	request.Token = s.token
	if _, err = node.SetupEnter(ctx, request); !retry.IsTransient(err) {
		s.token = ""
	}
	return none, cmp.Or(err, error(catchesUp))
}

// sponsorFor returns the ID of another member that answers and stays in the cluster, or "".
func (r *planRun) sponsorFor(ctx context.Context, joining string) string {
	for _, m := range r.op.witnessesOf(r.plan) {
		if m.ID != joining && len(askEach(ctx, []api.Endpoint{m}, r.op.client.WhoAmI)) > 0 {
			return m.ID
		}
	}
	return ""
}
