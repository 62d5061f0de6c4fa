package engine

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/client/retry"
	"github.com/keycustodian/keycustodian/node/cluster/clusterfile"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/operator/internal/localfile"
	"github.com/keycustodian/keycustodian/node/operator/internal/plan"
	"github.com/keycustodian/keycustodian/node/operator/internal/session"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// A plan is a signed list of steps, and a runner implements one kind of step. This file has the runners that create a
// cluster, join nodes to it and create its DKEK (device key encryption key). A runner's done method reports whether
// one member, queried through a [memberView], shows the step's result. Its do method executes the step, and is
// retried if it returns a [plan.WaitingError].
//
// To pin a member or an operator is to store its verified identity in the caller's cluster file.
//
// A prepared node has been configured with the operators' keys, but is not a member yet. It creates or joins a cluster
// when it receives a SetupEnter request with a plan that enough operators have signed.

// initRunner creates the cluster on its first node.
type initRunner struct{ *plan.Init }

// done reports whether the cluster exists. When it first finds the cluster, it pins it in the caller's cluster file.
func (s *initRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	if v.Trust.File.Cluster.ID != "" {
		return true, nil
	}
	state, err := v.Client.SetupCheck(ctx, api.SetupCheckRequest{})
	if err != nil || !state.Member {
		m, _ := step.Plan.Member(s.Node)
		return false, explainSetupErr(m.Endpoint, err)
	}
	return true, v.PinNewCluster(ctx)
}

func (s *initRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	request, err := r.enterRequest(step, "run the same command")
	if err != nil {
		return api.Ceremony{}, err
	}
	first, _ := step.Plan.Member(s.Node)
	// An embedded node that shares its host program's Raft log can create the cluster only while it leads that log.
	if err := r.ensureFirstNodeLeads(ctx, first, request); err != nil {
		return api.Ceremony{}, err
	}
	if _, err = r.Client.SetupEnter(ctx, request); err != nil {
		if leadErr := r.ensureFirstNodeLeads(ctx, first, request); errors.As(leadErr, new(plan.WaitingError)) {
			err = leadErr // the host's leader has just changed
		}
	}
	return api.Ceremony{}, err
}

// PinNewCluster adds the new cluster's identity to the cluster file, writes the file and reconnects. The file's one
// member is unchanged. It fails unless the cluster's operators are those in the file, or follow from signed changes.
func (e *Engine) PinNewCluster(ctx context.Context) error {
	shown, err := e.Client.ClusterShow(ctx)
	if err != nil {
		return err
	}
	id, err := trust.ParseClusterID(shown.ID)
	if err != nil {
		return err
	}
	file := *e.Trust.File
	// A new cluster begins with operator set number 1 and incarnation 1.
	set := trust.OperatorSetToWire(trust.NewOperatorSet(id, 1, file.Operators.Approvals, file.Operators.Operators))
	file.Operators, file.Cluster.ID, file.Cluster.Name, file.Cluster.Incarnation = &set, id.String(), shown.Name, 1

	// The cluster may already be past set 1, because each change of the policy creates
	// a new operator set. RefreshOperators follows such changes only if the operators have signed them. An unsigned
	// change is therefore detected by the comparison of the digests. The store has no Path, so it updates file in
	// memory only.
	unsaved := trust.Store{Client: e.Client, File: &file, Infof: e.Infof}
	if _, err := unsaved.RefreshOperators(ctx); session.IsQueryFailure(ctx, err) {
		return err
	} else if current, err := e.Client.OperatorList(ctx); err != nil || current.Digest != file.Operators.Digest {
		return cmp.Or(err, errors.New("the node already belongs to a cluster with different operators: "+
			"get the cluster file from one of its operators"))
	}
	if !trust.IsDryRun(ctx) {
		if err := e.writeNewClusterFile(e.Trust.Path, &file); err != nil {
			return err
		}
	}
	*e.Trust.File = file
	return e.Reconnect()
}

// writeNewClusterFile writes the cluster file of a new cluster. An existing file for the same cluster is left
// unchanged, because another operator who shares the path may have written it first. Any other existing file
// causes an error.
func (e *Engine) writeNewClusterFile(path string, file *client.ClusterFile) error {
	if path == "" { // the pins are only in memory
		return nil
	} else if localfile.IsAbsent(path) {
		if err := localfile.MkdirAll(filepath.Dir(path)); err != nil {
			return err
		}
		return file.Write(path)
	}
	existing, err := client.ReadClusterFile(path)
	if err != nil {
		return err
	} else if existing.Cluster.ID != file.Cluster.ID {
		return fmt.Errorf("%s belongs to another cluster, and will not be overwritten: "+
			"specify a new file with --cluster or NODECTL_CLUSTER", path)
	}
	return nil
}

// howToApprove returns the instruction for the plan's other approvers, for use in a progress message.
func (r *Run) howToApprove() string {
	if r.plan.RestoreTerms() != nil {
		return "run the same command"
	} else if r.options.SendShare {
		return hints.For(cause.ApprovalAndShare, r.plan.ID)
	}
	return hints.For(cause.ApprovalNeeded, fmt.Sprintf("%.16s", r.plan.ID))
}

// enterRequest returns the request with which a prepared node creates or joins the cluster. It contains the plan and
// the operators' signatures. The error is that of [Run.collectApprovals].
func (r *Run) enterRequest(step *plan.Step, howToApprove string) (api.SetupEnterRequest, error) {
	signatures, err := r.collectApprovals(step, howToApprove)
	return api.SetupEnterRequest{Plan: r.plan.Content, Signatures: signatures}, err
}

// collectApprovals returns the operators' signatures of the plan. If too few have approved, the error is a
// [plan.WaitingError] that includes howToApprove.
func (r *Run) collectApprovals(step *plan.Step, howToApprove string) (signatures [][]byte, _ error) {
	var missing []fsm.Operator
	for _, o := range step.Operators.Operators {
		// An operator's progress report carries their signed approval of the plan, or their signed cancellation.
		report := reportOf(r.reports(), o.Fingerprint().String())
		if report.Signature != nil && report.State != api.PlanCancelled {
			signatures = append(signatures, report.Signature)
		} else {
			missing = append(missing, o)
		}
	}
	if have, needed := len(signatures), r.plan.Doc.Operators.Approvals; have < needed {
		return signatures, plan.WaitingError(fmt.Sprintf("%d of %d approvals; other operators %s; %s",
			have, needed, howToApprove, r.notApprovedMessage(missing)))
	}
	return signatures, nil
}

// joinRunner creates a join token and delivers it to a prepared node.
type joinRunner struct {
	*plan.Join
	pinUpdater
	token string // the join token, retained for a retry in the same process
}

func (s *joinRunner) done(ctx context.Context, v *memberView, step *plan.Step) (bool, error) {
	want, _ := step.Plan.Member(s.Node)
	// The step is not done until the new member is pinned, because only pinned members are queried about later steps.
	// This prevents a node from hiding the new member from the caller and then confirming those steps alone.
	if !clusterfile.ContainsMember(v.Trust.Members(), want.Endpoint) {
		return false, nil
	}
	status, err := v.status(ctx)
	staysNonvoter := safety.IsHostNonvoter(status.HostLog, want.Name) // a host program decides who votes
	return slices.ContainsFunc(status.Members, func(m api.Member) bool {
		return m.ID == want.ID && m.Fingerprint == want.Fingerprint && (m.Suffrage == "voter" || staysNonvoter)
	}), err
}

func (s *joinRunner) do(ctx context.Context, r *Run, step *plan.Step) (none api.Ceremony, _ error) {
	request, err := r.enterRequest(step, r.howToApprove())
	if err != nil {
		return none, err
	}
	m, _ := step.Plan.Member(s.Node)
	if err := r.checkHostReady(ctx, m); err != nil {
		return none, err
	}
	node, err := r.Client.For(api.Cluster{Members: []api.Endpoint{m.Endpoint}})
	if err != nil {
		return none, err
	}
	defer node.Close()

	// An earlier attempt may already have delivered a token.
	catchingUpErr := plan.WaitingError("waiting for node " + m.Name + " to catch up")
	switch state, err := node.SetupCheck(ctx, api.SetupCheckRequest{}); {
	case state.Member && state.Cluster != r.Trust.File.Cluster.ID:
		return none, fmt.Errorf("node %s already belongs to another cluster: "+
			"use a node that has not joined a cluster", m.Name)
	case state.Member, retry.IsTransient(err) && errors.As(err, new(*api.Error)): // the node has joined, or is busy
		return none, catchingUpErr
	case err != nil:
		return none, explainSetupErr(m.Endpoint, err)
	}

	if s.token == "" {
		s.token, _, err = r.verbsFor(step).CreateJoinToken(ctx, s.TokenRequest(step), r.sponsorFor(ctx, m.ID))
		if err != nil {
			return none, err
		}
	}
	request.Token = s.token
	if _, err = node.SetupEnter(ctx, request); !retry.IsTransient(err) {
		s.token = "" // the token was consumed or rejected
	}
	return none, cmp.Or(err, error(catchingUpErr)) // even after a success, wait until the step is done
}

// sponsorFor chooses the member through which a node joins. It returns the ID of another member that responds and
// that the plan does not remove, or "" if there is none.
func (r *Run) sponsorFor(ctx context.Context, joining string) string {
	for _, m := range r.remainingMembers(r.plan) {
		if m.ID != joining && len(queryMembers(ctx, []api.Endpoint{m}, r.Client.WhoAmI)) > 0 {
			return m.ID
		}
	}
	return ""
}

// explainSetupErr turns the error of a set-up request to node m into one with advice. It returns nil if err is nil.
func explainSetupErr(m api.Endpoint, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, &api.Error{Code: api.CodeWrongState}):
		return cause.NodeRejectsOperator.New("node %s does not recognise you as an operator, or was restarted", m.Name)
	case errors.Is(err, &api.Error{Code: api.CodeForbidden}):
		return fmt.Errorf("node %s already belongs to a cluster in which you are not an operator: "+
			"check that you passed the right node code and operator key", m.Name)
	}
	hint := "check that the node is running, and that this machine can reach " + m.Address
	if refusal, ok := errors.AsType[*api.Error](err); ok && refusal.Code == api.CodeNotAllowed {
		hint = cmp.Or(refusal.Hint, hint)
	}
	return hints.Wrap(hint, fmt.Errorf("node %s: %w", m.Name, err))
}

// QuerySetupState returns the set-up state that node m reports. The node also tries to reach the addresses in peers.
func (e *Engine) QuerySetupState(ctx context.Context, m api.Endpoint, peers []string) (api.SetupState, error) {
	defer e.StartProgress("checking node " + m.Name)()
	node, err := e.Client.For(api.Cluster{Members: []api.Endpoint{m}})
	if err != nil {
		return api.SetupState{}, err
	}
	defer node.Close()
	state, err := node.SetupCheck(ctx, api.SetupCheckRequest{Peers: peers})
	return state, explainSetupErr(m, err)
}

// createRunner generates or imports the cluster's first DKEK.
type createRunner struct{ *plan.Create }

func (s *createRunner) done(ctx context.Context, v *memberView, _ *plan.Step) (bool, error) {
	status, err := v.status(ctx)
	return status.DKEK.Epoch > 0, err
}

func (s *createRunner) do(ctx context.Context, r *Run, step *plan.Step) (api.Ceremony, error) {
	if s.From != nil { // people enter share files or escrow files at the nodes
		return r.verbsFor(step).ImportDKEK(ctx, api.ImportDKEKRequest{
			At: s.From.At, KCV: s.From.KCV, Threshold: s.Threshold, CeremonyTerms: r.termsFor(step),
		})
	}
	q := api.CreateDKEKRequest{Threshold: s.Threshold, CeremonyTerms: r.termsFor(step)}
	return r.verbsFor(step).CreateDKEK(ctx, q)
}
