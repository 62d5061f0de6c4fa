package console

import (
	"context"
	"crypto"
	"errors"
	"fmt"
	"io"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/diagnose"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// pollTimeout limits the requests that the page repeats, so that it can say soon that no node answers.
const pollTimeout = 20 * time.Second

// cluster is the console's side of a cluster: the caller's key, and what the page may ask for.
type cluster struct {
	app         *cli.App
	key         crypto.Signer
	initialFile *client.ClusterFile // as it was when the console started

	followers followers

	mu            sync.Mutex
	shared        *client.Client // for requests that sign nothing; never refreshed by a node's word
	sharedCluster api.Cluster    // the members for which it was made
}

// endpoints is all that the page can ask for.
func (c *cluster) endpoints() map[string]endpoint {
	return map[string]endpoint{
		"cluster":   jsonEndpoint(c.name),
		"whoami":    jsonEndpoint(c.whoami),
		"state":     jsonEndpoint(c.state),
		"diagnosis": jsonEndpoint(c.diagnosis),
		"clients":   jsonEndpoint(c.clients),
		"operators": jsonEndpoint(c.operators),
		"audit":     jsonEndpoint(c.audit),

		"ceremonies":       jsonEndpoint(c.ceremonies),
		"ceremony/review":  jsonEndpoint(c.review),
		"ceremony/approve": jsonEndpoint(c.decide(true)),
		"ceremony/deny":    jsonEndpoint(c.decide(false)),
		"device/replace":   jsonEndpoint(c.replaceDevice),

		"client/revocation": jsonEndpoint(c.previewRevocation),
		"client/revoke":     jsonEndpoint(c.revoke),

		"plans":         jsonEndpoint(c.plans),
		"plans/waiting": jsonEndpoint(c.waitingPlans),
		"plan/review":   jsonEndpoint(c.reviewPlan),
		"plan/approve":  jsonEndpoint(c.approvePlan),
		"plan/answer":   jsonEndpoint(c.answerPlan),
		"plan/stop":     jsonEndpoint(c.stopPlan),
		"plan/cancel":   jsonEndpoint(c.cancelPlan),

		"keys":         jsonEndpoint(c.keys),
		"key/types":    jsonEndpoint(c.keyTypes),
		"key/show":     jsonEndpoint(c.showKey),
		"key/uses":     jsonEndpoint(c.lastUses),
		"key/users":    jsonEndpoint(c.usersOfKey),
		"key/create":   jsonEndpoint(c.createKey),
		"key/rotate":   jsonEndpoint(c.changeKey(api.KeyRotate)),
		"key/disable":  jsonEndpoint(c.changeKey(api.KeyDisable)),
		"key/enable":   jsonEndpoint(c.changeKey(api.KeyEnable)),
		"key/undelete": jsonEndpoint(c.changeKey(api.KeyUndelete)),
		"key/deletion": jsonEndpoint(c.previewDeletion),
		"key/delete":   jsonEndpoint(c.deleteKey),
	}
}

// connect reads the key and the cluster file. It asks no node: the console is also for a cluster
// that is down.
func connect(ctx context.Context, a *cli.App) (*cluster, error) {
	if strings.HasPrefix(strings.TrimSpace(a.FlagOrEnv(a.Addr, "NODECTL_ADDR", "")), "unix:") {
		return nil, cli.WithHint("give the nodes' HOST:PORT with --addr, or no address: then the cluster file has them",
			cli.UsageErrorf("the console acts with your key, and a node's socket takes none"))
	}
	if info, err := os.Stat(a.ClusterPath()); err == nil && !info.Mode().IsRegular() {
		return nil, cli.WithHint("name a file with NODECTL_CLUSTER or --cluster",
			fmt.Errorf("%s is no regular file, and the console reads it again and again", a.ClusterPath()))
	}
	s, err := a.Connect(ctx)
	if err != nil {
		return nil, err
	}
	return &cluster{app: a, key: s.Signer, initialFile: s.File, shared: s.Client, sharedCluster: s.File.Cluster}, nil
}

func (c *cluster) close() {
	c.followers.close()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.shared.Close()
}

// readClusterFile reads the cluster file as it is now: other commands may have changed it.
func (c *cluster) readClusterFile(ctx context.Context) (*client.ClusterFile, error) {
	file, err := c.app.ReadClusterFile(ctx)
	if err != nil {
		return nil, c.app.WithClusterFileHint(err)
	}
	if file.Cluster.ID != c.initialFile.Cluster.ID {
		return nil, cli.WithHint("start the console again", errors.New("the cluster file is now that of another cluster"))
	}
	return file, nil
}

func (c *cluster) newClient(file *client.ClusterFile) (*client.Client, error) {
	config := file.Config(c.key)
	if text := strings.TrimSpace(c.app.FlagOrEnv(c.app.Addr, "NODECTL_ADDR", "")); text != "" {
		config.Addresses = strings.Split(text, ",")
	}
	return client.New(config)
}

// call sends a request that signs nothing to the members in the cluster file.
func (c *cluster) call(ctx context.Context, route string, request, response any) error {
	file, err := c.readClusterFile(ctx)
	if err != nil {
		return err
	}
	shared, err := c.sharedClient(file)
	if err != nil {
		return err
	}
	_, err = shared.Do(ctx, route, request, response)
	if errors.Is(err, context.DeadlineExceeded) {
		return cli.WithHint("the findings of the overview say which nodes answer", fmt.Errorf("no answer in time: %w", err))
	}
	return err
}

func (c *cluster) sharedClient(file *client.ClusterFile) (*client.Client, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !reflect.DeepEqual(file.Cluster, c.sharedCluster) {
		next, err := c.newClient(file)
		if err != nil {
			return nil, err
		}
		c.shared.Close()
		c.shared, c.sharedCluster = next, file.Cluster
	}
	return c.shared, nil
}

// inSession does work as one command of nodectl would: with the present cluster file, and
// connections of its own. It returns what that command would have said on stderr.
func (c *cluster) inSession(ctx context.Context, work func(s *cli.Session) error) (notes []string, err error) {
	file, err := c.readClusterFile(ctx)
	if err != nil {
		return nil, err
	}
	own, err := c.newClient(file)
	if err != nil {
		return nil, err
	}
	defer own.Close()
	var stderr strings.Builder
	app := *c.app
	app.Streams = cli.Streams{Out: io.Discard, Err: io.MultiWriter(&stderr, c.app.Err)}
	app.ProgressDelay = 2 * requestTimeout // the page shows that it waits
	err = work(&cli.Session{Client: own, App: &app, File: file, Signer: c.key})
	for line := range strings.Lines(stderr.String()) {
		notes = append(notes, strings.TrimSpace(line))
	}
	return notes, err
}

// empty is the request of an endpoint that takes no arguments.
type empty struct{}

// state is the status, with the load of the devices if a node tells it.
func (c *cluster) state(ctx context.Context, _ empty) (any, error) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	var status api.Status
	if err := c.call(ctx, api.ClusterStatus, nil, &status); err != nil {
		return nil, err
	}
	var list api.Devices
	if c.call(ctx, api.DeviceList, nil, &list) == nil { // a sealed node has only its status
		status.Devices = list.Devices
	}
	return status, nil
}

// diagnosis leaves out the ceremonies that wait for approvals: the overview shows them with their buttons.
func (c *cluster) diagnosis(ctx context.Context, _ empty) (any, error) {
	causes, err := diagnose.FindCauses(ctx, c.app, c.key)
	return slices.DeleteFunc(append([]diagnose.Cause{}, causes...), diagnose.Cause.AwaitsApprovals), err
}
