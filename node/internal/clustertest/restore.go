package clustertest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/keycustodian/keycustodian/dev/virtualtime"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/nodetest"
	"github.com/keycustodian/keycustodian/node/operator"
	"github.com/keycustodian/keycustodian/node/operator/trust"
)

// TheBackup stands for the path of the backup in the fields Base and Trust of a request for [PlanRestore].
const TheBackup = "the backup"

// restoreHost is the host from which the operators of a [Restore] connect.
const restoreHost = "127.0.2.200"

// A Restore is a restore that the first operator has planned.
type Restore struct {
	Plan *operator.Plan

	t       *testing.T
	c       *nodetest.Cluster
	nodes   []*nodetest.Member
	file    client.ClusterFile // as each operator has it before the restore
	request operator.Restore
	author  *operator.Operator
}

// PlanRestore plans a restore onto nodes, which gives up all other members. It first holds and starts those of nodes
// that are stopped. backup may be nil.
func PlanRestore(
	t *testing.T, c *nodetest.Cluster, nodes []*nodetest.Member, backup []byte, request operator.Restore,
) (r *Restore, err error) {
	t.Helper()
	NeedsOwnRaft(t)
	r = &Restore{t: t, c: c, nodes: nodes, request: request}
	for _, m := range nodes {
		if m.Node == nil {
			Must(t, node.Hold(m.Config))
			m.Start()
		}
		r.pin(m)
	}
	for _, m := range c.Members {
		if slices.Contains(nodes, m) {
			c.Network.Heal(restoreHost, m.Host)
		} else if m.Node != nil {
			c.Network.Partition(restoreHost, m.Host)
		}
	}
	if backup != nil {
		r.addBackup(backup)
	}
	if r.request.ReviewLost = true; len(nodes) == 1 {
		r.request.Threshold = 1
	}
	r.author = r.connect(c.Operators[0])
	r.Plan, err = r.author.PlanRestore(t.Context(), r.request)
	return r, err
}

// pin adds m to the cluster file, with its operators if they are the newest.
func (r *Restore) pin(m *nodetest.Member) {
	set := Pinned(m.Node)
	r.file.Format = client.ClusterFormat
	r.file.Cluster.ID, r.file.Cluster.Name, r.file.Cluster.Incarnation = set.Cluster.String(), "test", 1
	r.file.Cluster.Members = append(r.file.Cluster.Members,
		api.Endpoint{ID: m.ID().String(), Name: m.Name, Address: m.Addr(), Fingerprint: m.Fingerprint().String()})
	if r.file.Operators == nil || set.Number > r.file.Operators.Number {
		r.file.Operators = new(trust.OperatorSetToWire(set))
	}
}

// addBackup adds a backup to the request, and its signer to the cluster file.
func (r *Restore) addBackup(backup []byte) {
	path := filepath.Join(r.t.TempDir(), "test.backup")
	Must(r.t, os.WriteFile(path, backup, 0o600))
	r.request.From = append(r.request.From, path)
	if r.request.Base == TheBackup {
		r.request.Base = path
	}
	if slices.Contains(r.request.Trust, TheBackup) {
		r.request.Trust = []string{path}
	}

	b := ReadBackup(r.t, backup)
	m, _ := b.Machine.State().Member(b.Node)
	isPinned := slices.ContainsFunc(r.file.Cluster.Members, func(e api.Endpoint) bool { return e.ID == m.ID.String() })
	if !isPinned && b.Cluster.String() == r.file.Cluster.ID {
		r.file.Cluster.Members = append(r.file.Cluster.Members,
			api.Endpoint{ID: m.ID.String(), Name: m.Name, Address: m.Addr, Fingerprint: m.Fingerprint.String()})
	}
}

// connect returns an Operator with its own copy of the cluster file.
func (r *Restore) connect(who *nodetest.Operator) *operator.Operator {
	path := filepath.Join(r.t.TempDir(), "cluster.json")
	Must(r.t, r.file.Write(path))
	file, err := client.ReadClusterFile(path)
	Must(r.t, err)
	config := file.Config(who.Key)
	config.Dial = r.c.Network.Host(restoreHost).Dial
	remote, err := client.New(config)
	Must(r.t, err)
	op := operator.New(operator.Config{Client: remote, Signer: who.Key, Cluster: file, Path: path})
	r.t.Cleanup(op.Close)
	return op
}

// Review returns what the operators read before they approve, one line at a time.
func (r *Restore) Review() (lines []string) {
	for _, line := range r.Plan.Lines {
		lines = append(lines, line.Text)
	}
	for _, step := range r.Plan.Steps {
		lines = slices.Concat(lines, []string{step.Text}, step.Warnings)
	}
	return lines
}

// Switch carries out only the plan's first step, so that a test can examine the shares and the devices as the restored
// state has them.
func (r *Restore) Switch() error { return r.follow(1) }

// Finish carries out the whole plan.
func (r *Restore) Finish() error { return r.follow(len(r.Plan.Steps)) }

// follow lets enough operators approve and follow the plan, until the given number of steps is done.
func (r *Restore) follow(steps int) error {
	ctx, stop := context.WithTimeout(r.t.Context(), 10*time.Minute)
	defer stop()
	var others []*operator.Operator
	for _, who := range r.c.Operators[1:r.Plan.Needed] {
		others = append(others, r.connect(who))
	}
	var approvers sync.WaitGroup
	errs := make([]error, len(others))
	startApprovers := sync.OnceFunc(func() {
		for i, op := range others {
			approvers.Go(func() { errs[i] = r.approve(ctx, op) })
		}
	})

	lastDetail := ""
	progress := func(done int, detail string) {
		startApprovers() // the plan has been posted
		if lastDetail = cmp.Or(detail, lastDetail); done >= steps && steps < len(r.Plan.Steps) {
			stop()
		}
	}
	err := r.author.ApprovePlan(ctx, r.Plan)
	if err == nil {
		err = r.author.FollowPlan(ctx, r.Plan, operator.PlanOptions{Folder: r.t.TempDir(), Progress: progress})
	}
	stop()
	approvers.Wait()
	if r.Plan.Done < steps {
		return fmt.Errorf("stopped at %q: %w", lastDetail, errors.Join(err, errors.Join(errs...)))
	}
	virtualtime.Sleep(time.Second)
	for _, m := range r.nodes {
		r.c.Eventually(m.Name+" has reopened", func() bool { return m.Err() == nil && LocalOf(m.Node).HasQuorum() })
	}
	return nil
}

func (r *Restore) approve(ctx context.Context, op *operator.Operator) error {
	plan, err := op.PlanRestore(ctx, r.request)
	if err != nil {
		return err
	}
	if err := op.ApprovePlan(ctx, plan); err != nil {
		return err
	}
	return op.FollowPlan(ctx, plan, operator.PlanOptions{})
}

// RestoreAll calls [PlanRestore] and [Restore.Switch], which must succeed, and returns the review.
func RestoreAll(
	t *testing.T, c *nodetest.Cluster, nodes []*nodetest.Member, backup []byte, request operator.Restore,
) (review []string) {
	t.Helper()
	r, err := PlanRestore(t, c, nodes, backup, request)
	Must(t, err)
	review = r.Review()
	Must(t, r.Switch())
	return review
}

// RestoreSurvivors restores the cluster from the logs of survivors, even if they have too few shares. It starts those
// that are stopped without holding them.
func RestoreSurvivors(t *testing.T, c *nodetest.Cluster, survivors ...*nodetest.Member) (review []string) {
	t.Helper()
	NeedsOwnRaft(t)
	for _, m := range survivors {
		if m.Node == nil {
			m.Start()
		}
	}
	virtualtime.Sleep(15 * time.Second) // until they have no leader
	return RestoreAll(t, c, survivors, nil /* backup */, operator.Restore{AcceptLoss: true})
}
