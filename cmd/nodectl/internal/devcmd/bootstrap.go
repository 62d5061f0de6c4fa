package devcmd

import (
	"bytes"
	"cmp"
	"context"
	"crypto"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/operator"
)

// maxSetupAttempts limits the attempts to set up the cluster. An attempt fails if a node is killed during it, and the
// next one resumes the plan.
const maxSetupAttempts = 3

// nodectl runs a nodectl command in this process as the cluster's operator, against any node.
// It returns the command's standard output.
func (d *devCluster) nodectl(args ...string) (string, error) {
	return d.nodectlContext(context.Background(), "" /* any node */, args...)
}

// nodectlContext is like nodectl, but connects to addr, and ctx can interrupt the command.
func (d *devCluster) nodectlContext(ctx context.Context, addr string, args ...string) (string, error) {
	var out, stderr bytes.Buffer
	env := map[string]string{"NODECTL_CLUSTER": d.clusterFile, "NODECTL_KEY": d.operatorKey, "NODECTL_ADDR": addr}
	code := d.app.RunNested(ctx, args, cli.Streams{In: strings.NewReader(""), Out: &out, Err: &stderr},
		func(name string) string { return env[name] })
	if code != api.ExitDone {
		command := strings.Join(args[:min(2, len(args))], " ") // such as "node prepare"
		message, hint := parseFailure(stderr.String())
		return "", cli.WithHint(hint, fmt.Errorf("%s: %s", command, message))
	}
	return out.String(), nil
}

// parseFailure extracts the message and the hint from the standard error of a failed command. They are
// the last two lines or, with -o json, fields of a JSON object on the last line.
func parseFailure(stderr string) (message, hint string) {
	lines := strings.Split(strings.TrimSpace(stderr), "\n")
	var apiErr api.Error
	if err := json.Unmarshal([]byte(lines[len(lines)-1]), &apiErr); err == nil {
		lines = []string{apiErr.Message, apiErr.Hint}
	}
	for i, line := range lines {
		lines[i] = strings.TrimPrefix(strings.TrimPrefix(line, "nodectl: "), "hint: ")
	}
	return lines[max(0, len(lines)-2)], lines[len(lines)-1]
}

// bootstrap sets up the cluster unless it already has a DKEK, and waits until it has a quorum.
func (d *devCluster) bootstrap(ctx context.Context) error {
	if _, err := os.Stat(d.clusterFile); !errors.Is(err, os.ErrNotExist) {
		if status, err := d.awaitQuorum(ctx); err != nil || status.DKEK.KCV != "" {
			return err
		}
	}
	d.app.Infof("setting up the cluster, and generating the DKEK (device key encryption key)")
	began := time.Now()
	for attempt := 1; ; attempt++ {
		err := d.runSetupPlan(ctx)
		if err == nil {
			break
		}
		if attempt == maxSetupAttempts || ctx.Err() != nil {
			return cmp.Or(ctx.Err(), err)
		}
		d.app.Infof("failed to set up the cluster, retrying: %v", err)
	}
	d.app.Infof("set up the cluster in %s", words.Duration(time.Since(began).Round(10*time.Millisecond)))
	return nil
}

// awaitQuorum waits until the cluster has a quorum, and returns its status.
func (d *devCluster) awaitQuorum(ctx context.Context) (status api.Status, err error) {
	for _, n := range d.nodes { // so that the error names any node that has exited
		err = n.waitUntil(ctx, "reach a quorum", func() (bool, error) {
			var statusErr error
			status, statusErr = d.status()
			return statusErr == nil && status.Quorum, nil
		})
		if err != nil {
			break
		}
	}
	return status, err
}

// runSetupPlan prepares the nodes, and runs or resumes the plan of nodectl cluster setup.
func (d *devCluster) runSetupPlan(ctx context.Context) error {
	for _, n := range d.nodes {
		if err := d.prepareToJoin(ctx, n, "--operator", d.operatorPublicKey()); err != nil {
			return err
		}
	}
	op, err := d.dialOperator()
	if err != nil {
		return err
	}
	defer op.Close()
	plan, err := d.planSetup(ctx, op, "dev")
	if err != nil {
		return err
	}
	if err := op.ApprovePlan(ctx, plan); err != nil {
		return err
	}
	return op.FollowPlan(ctx, plan, operator.PlanOptions{Folder: d.dir})
}

func (d *devCluster) operatorPublicKey() string { return d.operatorKey + ".pub" }

// prepareToJoin runs nodectl node prepare with flags at n, and records the node code that it prints.
func (d *devCluster) prepareToJoin(ctx context.Context, n *devNode, flags ...string) error {
	code, err := d.nodectlContext(ctx, "unix:"+n.socket, append([]string{"node", "prepare"}, flags...)...)
	if err != nil {
		return err
	}
	n.code, err = nodecode.Parse(strings.TrimSpace(code))
	return err
}

// planSetup drafts the plan that forms a cluster of the prepared nodes. The cluster gets no escrow, and its only
// operator needs no dual control.
func (d *devCluster) planSetup(ctx context.Context, op *operator.Operator, name string) (*operator.Plan, error) {
	people, err := d.app.ReadOperators(ctx, []string{d.operatorPublicKey()})
	if err != nil {
		return nil, err
	}
	setup := operator.Setup{
		Name: name, People: people, NoEscrow: true, NoDualControl: true, Reason: "a development cluster",
	}
	for _, n := range d.nodes {
		setup.Nodes = append(setup.Nodes, n.code.String())
	}
	return op.PlanSetup(ctx, setup)
}

// dialOperator connects as the cluster's operator, who confirms every question. Until the plan has written the cluster
// file, it connects to the first node, which must be prepared.
func (d *devCluster) dialOperator() (_ *operator.Operator, err error) {
	config := operator.Config{Path: d.clusterFile, Confirm: confirmAll}
	if config.Signer, err = d.readOperatorKey(); err != nil {
		return nil, err
	}
	if _, err := os.Stat(d.clusterFile); !errors.Is(err, os.ErrNotExist) {
		return operator.Dial(config)
	}
	if config.Client, err = d.nodes[0].dial(config.Signer); err != nil {
		return nil, err
	}
	return operator.New(config), nil
}

func confirmAll(context.Context, operator.Question) error { return nil }

func (d *devCluster) readOperatorKey() (crypto.Signer, error) {
	content, err := os.ReadFile(d.operatorKey)
	if err != nil {
		return nil, err
	}
	defer secret.Wipe(content)
	return client.ParseKey(content)
}

// dial returns a client that authenticates with key, and connects only to n. The node must have been prepared.
func (n *devNode) dial(key crypto.Signer) (*client.Client, error) {
	return client.New(client.Config{
		Addresses: []string{n.code.Address}, Members: []string{n.code.Fingerprint.String()}, Key: key,
	})
}

func (d *devCluster) status() (status api.Status, err error) {
	out, err := d.nodectl("cluster", "status", "-o", "json")
	if err != nil {
		return status, err
	}
	err = json.Unmarshal([]byte(out), &status)
	return status, err
}
