package demo

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// maxDealAttempts limits the attempts to create the DKEK. An attempt fails if a node is killed
// during it, and the next one starts from the beginning.
const maxDealAttempts = 3

// call runs a nodectl command in this process as the cluster's operator, against any node.
// It passes in as the standard input, and returns the standard output.
func (d *devCluster) call(in string, args ...string) (string, error) {
	return d.callAt("", in, args...)
}

// callAt is like call, but connects to addr unless that is empty.
func (d *devCluster) callAt(addr, in string, args ...string) (string, error) {
	return d.callContext(context.Background(), addr, in, args...)
}

// callContext is like callAt, but ctx can interrupt the command.
func (d *devCluster) callContext(ctx context.Context, addr, in string, args ...string) (string, error) {
	var out, stderr bytes.Buffer
	env := map[string]string{"NODECTL_CLUSTER": d.cluster, "NODECTL_KEY": d.operator, "NODECTL_ADDR": addr}
	code := d.app.RunNested(ctx, args, cli.Streams{In: strings.NewReader(in), Out: &out, Err: &stderr},
		func(name string) string { return env[name] })
	if code != api.ExitDone {
		// Rebuild the error from the end of stderr: a message and a hint, or one JSON object with -o json.
		lines := strings.Split(strings.TrimSpace(stderr.String()), "\n")
		if apiErr := (api.Error{}); json.Unmarshal([]byte(lines[len(lines)-1]), &apiErr) == nil {
			lines = []string{apiErr.Message, apiErr.Hint}
		}
		for i, line := range lines {
			lines[i] = strings.TrimPrefix(strings.TrimPrefix(line, "nodectl: "), "hint: ")
		}
		command := strings.Join(args[:min(2, len(args))], " ")
		return "", cli.WithHint(lines[len(lines)-1], fmt.Errorf("%s: %s", command, lines[max(0, len(lines)-2)]))
	}
	return out.String(), nil
}

// bootstrap initialises the cluster, joins the nodes and creates the DKEK. It skips the steps that
// are already complete, so that an interrupted run can be resumed.
func (d *devCluster) bootstrap(ctx context.Context) error {
	first := d.nodes[0]
	_, err := os.Stat(d.cluster)
	isNew := errors.Is(err, os.ErrNotExist)
	if isNew {
		if _, err := d.callAt("unix:"+first.socket, "",
			"cluster", "init", "--operator", d.operator+".pub", "--name", "dev"); err != nil {
			return err
		}
	}
	for _, n := range d.nodes {
		if err := d.join(ctx, n); err != nil {
			return err
		}
	}
	for try := 1; ; try++ {
		err := d.createDKEK(ctx)
		if err == nil && isNew { // this run added every member, so their keys can be trusted
			_, err = d.call("", "cluster", "accept", "--yes")
			return err
		}
		if err == nil || try == maxDealAttempts || ctx.Err() != nil {
			return err
		}
		d.app.Infof("dealing the DKEK again: %v", err)
	}
}

// join adds a node to the cluster if necessary, and waits until it is a voter and the cluster has a quorum.
func (d *devCluster) join(ctx context.Context, n *devNode) error {
	member, err := d.inCluster(n)
	if err != nil {
		return err
	}
	if !member {
		token, err := d.call("", "cluster", "token", "--name", n.name)
		if err != nil {
			return err
		}
		if _, err := d.callAt("unix:"+n.socket, token, "cluster", "join", "--token-file", "-"); err != nil {
			return err
		}
		d.app.Infof("%s joined", n.name)
	}
	return n.waitUntil(ctx, "votes", func() (bool, error) {
		status, err := d.status()
		if err != nil {
			return false, nil // no leader yet
		}
		for _, m := range status.Members {
			if m.Name == n.name && m.Suffrage == "voter" && status.Quorum {
				return true, nil
			}
		}
		return false, nil
	})
}

// inCluster reports whether the node belongs to a cluster, according to the node itself.
func (d *devCluster) inCluster(n *devNode) (bool, error) {
	out, err := d.callAt("unix:"+n.socket, "", "cluster", "status", "-o", "json")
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
	out, err := d.call("", "cluster", "status", "-o", "json")
	if err != nil {
		return status, err
	}
	return status, json.Unmarshal([]byte(out), &status)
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
	d.app.Infof("dealing the DKEK")
	began := time.Now()
	const reason = "first deal of a development cluster"
	if _, err := d.callContext(ctx, "", "", "dkek", "create", "--reason", reason); err != nil {
		return cmp.Or(ctx.Err(), err)
	}
	d.app.Infof("the DKEK is dealt and proven, in %s", words.Duration(time.Since(began).Round(10*time.Millisecond)))
	return nil
}
