package demo

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// maxDealAttempts limits the attempts to create the DKEK. An attempt fails if a node is killed
// during it, and the next one starts from the beginning.
const maxDealAttempts = 3

// anyNode leaves the choice of a node to the callee, and noInput is an empty standard input.
const anyNode, noInput = "", ""

// nodectl runs a nodectl command in this process as the cluster's operator, against any node.
// It returns the command's standard output.
func (d *devCluster) nodectl(args ...string) (string, error) {
	return d.nodectlAt(anyNode, noInput, args...)
}

// nodectlAt is like nodectl, but connects to addr and supplies the command's standard input.
func (d *devCluster) nodectlAt(addr, stdin string, args ...string) (string, error) {
	return d.nodectlContext(context.Background(), addr, stdin, args...)
}

// nodectlContext is like nodectlAt, but ctx can interrupt the command.
func (d *devCluster) nodectlContext(ctx context.Context, addr, stdin string, args ...string) (string, error) {
	var out, stderr bytes.Buffer
	env := map[string]string{"NODECTL_CLUSTER": d.clusterFile, "NODECTL_KEY": d.operatorKey, "NODECTL_ADDR": addr}
	code := d.app.RunNested(ctx, args, cli.Streams{In: strings.NewReader(stdin), Out: &out, Err: &stderr},
		func(name string) string { return env[name] })
	if code != api.ExitDone {
		command := strings.Join(args[:min(2, len(args))], " ") // such as "cluster init"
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

// bootstrap initialises the cluster, joins the nodes and creates the DKEK. It skips the steps that
// are already complete, so that an interrupted run can be resumed.
func (d *devCluster) bootstrap(ctx context.Context) error {
	first := d.nodes[0]
	if _, err := os.Stat(d.clusterFile); errors.Is(err, os.ErrNotExist) {
		if _, err := d.nodectlAt("unix:"+first.socket, noInput,
			"cluster", "init", "--operator", d.operatorKey+".pub", "--name", "dev"); err != nil {
			return err
		}
	}
	for _, n := range d.nodes {
		if err := d.join(ctx, n); err != nil {
			return err
		}
	}
	for attempt := 1; ; attempt++ {
		err := d.createDKEK(ctx)
		if err == nil || attempt == maxDealAttempts || ctx.Err() != nil {
			return err
		}
		d.app.Infof("failed to generate the DKEK, retrying: %v", err)
	}
}

// join adds a node to the cluster if necessary, and waits until it is a voter and the cluster has a quorum.
func (d *devCluster) join(ctx context.Context, n *devNode) error {
	member, err := d.inCluster(n)
	if err != nil {
		return err
	}
	if !member {
		token, err := d.nodectl("cluster", "token", "--name", n.name)
		if err != nil {
			return err
		}
		if _, err := d.nodectlAt("unix:"+n.socket, token, "cluster", "join", "--token-file", "-"); err != nil {
			return err
		}
		d.app.Infof("%s joined", n.name)
	}
	return n.waitUntil(ctx, "become a voter", func() (bool, error) {
		status, err := d.status()
		if err != nil {
			return false, nil // no leader yet
		}
		isThisVoter := func(m api.Member) bool { return m.Name == n.name && m.Suffrage == "voter" }
		return status.Quorum && slices.ContainsFunc(status.Members, isThisVoter), nil
	})
}

// inCluster reports whether the node belongs to a cluster, according to the node itself.
func (d *devCluster) inCluster(n *devNode) (bool, error) {
	out, err := d.nodectlAt("unix:"+n.socket, noInput, "cluster", "status", "-o", "json")
	if err != nil {
		return false, err
	}
	var status api.Status
	if err := json.Unmarshal([]byte(out), &status); err != nil {
		return false, err
	}
	return status.Cluster.ID != "", nil
}

func (d *devCluster) status() (status api.Status, err error) {
	out, err := d.nodectl("cluster", "status", "-o", "json")
	if err != nil {
		return status, err
	}
	err = json.Unmarshal([]byte(out), &status)
	return status, err
}

// createDKEK creates the DKEK unless it is already proven, and waits for the proof. If an interrupted
// run has left the ceremony open, "dkek create" attaches to it.
func (d *devCluster) createDKEK(ctx context.Context) error {
	status, err := d.status()
	if err != nil {
		return err
	}
	if status.DKEK.State == "proven" {
		return nil
	}
	if _, err := d.nodectl("cluster", "refresh"); err != nil { // cluster accept reads only the cluster file
		return err
	}
	// Until there is a DKEK, the members are those that bootstrap has added, so the operator can accept their keys.
	if _, err := d.nodectl("cluster", "accept", "--yes"); err != nil {
		return err
	}
	d.app.Infof("generating the DKEK (device key encryption key)")
	began := time.Now()
	const reason = "first deal of a development cluster"
	if _, err := d.nodectlContext(ctx, anyNode, noInput, "dkek", "create", "--reason", reason); err != nil {
		return cmp.Or(ctx.Err(), err)
	}
	d.app.Infof("generated and verified the DKEK in %s", words.Duration(time.Since(began).Round(10*time.Millisecond)))
	return nil
}
