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
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

type initRunner struct{ *initStep }

// done also pins the cluster, as soon as that exists.
func (s *initRunner) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	if v.trust.File.Cluster.ID != "" {
		return true, nil
	}
	state, err := v.client.SetupCheck(ctx, api.SetupCheckRequest{})
	if err != nil || !state.Member {
		m, _ := at.plan.member(s.Node)
		return false, unprepared(m.Endpoint, err)
	}
	return true, v.pinNewCluster(ctx)
}

func (s *initRunner) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	request, err := r.enterRequest(at, "give the same command")
	if err == nil {
		_, err = r.client.SetupEnter(ctx, request)
	}
	return api.Ceremony{}, err
}

// pinNewCluster completes the cluster file, and writes it. Its operators and its one member stay as they are.
func (e *engine) pinNewCluster(ctx context.Context) error {
	shown, err := e.client.ClusterShow(ctx)
	if err != nil {
		return err
	}
	id, err := trust.ParseClusterID(shown.ID)
	if err != nil {
		return err
	}
	file := *e.trust.File
	set := trust.SetToWire(trust.MakeSet(id, 1, file.Operators.Approvals, file.Operators.Operators))
	if pinned, err := e.client.OperatorList(ctx); err != nil || pinned.Digest != set.Digest {
		return cmp.Or(err, errors.New("the node is in a cluster with other operators or a changed policy: "+
			"get the cluster file from one of its operators"))
	}
	file.Operators, file.Cluster.ID, file.Cluster.Name, file.Cluster.Incarnation = &set, id.String(), shown.Name, 1
	if err := writeNewClusterFile(e.trust.Path, &file); err != nil {
		return err
	}
	*e.trust.File = file
	return e.reconnect()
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
func (r *planRun) enterRequest(at *planned, others string) (api.SetupEnterRequest, error) {
	request := api.SetupEnterRequest{Plan: r.plan.content}
	var missing []fsm.Operator
	for _, o := range at.operators.Operators {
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

type joinRunner struct {
	*joinStep
	token string // kept for another try in the same process
}

func (s *joinRunner) done(ctx context.Context, v *planView, at *planned) (bool, error) {
	want, _ := at.plan.member(s.Node)
	// Only pinned members are asked about later steps. A node that hid this one could confirm them alone.
	if !clusterfile.Has(v.trust.Members(), want.Endpoint) {
		return false, nil
	}
	status, err := v.status(ctx)
	return slices.ContainsFunc(status.Members, func(m api.Member) bool {
		return m.ID == want.ID && m.Fingerprint == want.Fingerprint && m.Suffrage == "voter"
	}), err
}

// attend pins the new member.
func (s *joinRunner) attend(ctx context.Context, r *planRun, _ *planned) error {
	if _, err := r.preparePlans(ctx); err != nil {
		return err
	}
	return r.acceptMembers()
}

func (s *joinRunner) do(ctx context.Context, r *planRun, at *planned) (none api.Ceremony, _ error) {
	request, err := r.enterRequest(at, fmt.Sprintf("run nodectl plan approve %.16s", r.plan.id))
	if err != nil {
		return none, err
	}
	m, _ := at.plan.member(s.Node)
	node, err := r.client.For(api.Cluster{Members: []api.Endpoint{m.Endpoint}})
	if err != nil {
		return none, err
	}
	defer node.Close()
	catchesUp := stepWaits("waiting until " + m.Name + " has caught up, and votes")
	switch state, err := node.SetupCheck(ctx, api.SetupCheckRequest{}); {
	case state.Member && state.Cluster != r.trust.File.Cluster.ID:
		return none, fmt.Errorf("%s is in another cluster", m.Name)
	case state.Member, retry.IsTransient(err) && errors.As(err, new(*api.Error)):
		return none, catchesUp
	case err != nil:
		return none, unprepared(m.Endpoint, err)
	}
	if s.token == "" {
		if s.token, _, err = r.verbsFor(at).CreateJoinToken(ctx, s.tokenRequest(at), r.sponsorFor(ctx, m.ID)); err != nil {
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
	for _, m := range r.witnessesOf(r.plan) {
		if m.ID != joining && len(askEach(ctx, []api.Endpoint{m}, r.client.WhoAmI)) > 0 {
			return m.ID
		}
	}
	return ""
}

// unprepared explains the error, if any, of a request to a node that should be prepared.
func unprepared(m api.Endpoint, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, &api.Error{Code: api.CodeWrongState}):
		return fmt.Errorf("node %s does not know you as an operator, or was restarted: "+
			"run nodectl node setup there again; if it has --cluster, give it a new copy of your cluster file", m.Name)
	case errors.Is(err, &api.Error{Code: api.CodeForbidden}):
		return fmt.Errorf("node %s is in a cluster of which you are no operator", m.Name)
	}
	return hints.With("check that the node runs, and that this machine reaches "+m.Address,
		fmt.Errorf("node %s: %w", m.Name, err))
}

func (e *engine) askPrepared(ctx context.Context, m api.Endpoint, peers []string) (api.SetupState, error) {
	defer e.busy("checking node " + m.Name)()
	node, err := e.client.For(api.Cluster{Members: []api.Endpoint{m}})
	if err != nil {
		return api.SetupState{}, err
	}
	defer node.Close()
	state, err := node.SetupCheck(ctx, api.SetupCheckRequest{Peers: peers})
	return state, unprepared(m, err)
}

type createRunner struct{ *createStep }

func (s *createRunner) done(ctx context.Context, v *planView, _ *planned) (bool, error) {
	status, err := v.status(ctx)
	return status.DKEK.Epoch > 0, err
}

func (s *createRunner) do(ctx context.Context, r *planRun, at *planned) (api.Ceremony, error) {
	return r.verbsFor(at).CreateDKEK(ctx, api.CreateDKEKRequest{Threshold: s.Threshold, CeremonyTerms: at.ceremonyTerms()})
}
