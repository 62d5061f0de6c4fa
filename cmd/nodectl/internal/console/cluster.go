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

// lookTime limits the requests that the page repeats, so that it can say soon that no node answers.
const lookTime = 20 * time.Second

// cluster is the console's side of a cluster: the caller's key, and what the page may ask for.
type cluster struct {
	app   *cli.App
	key   crypto.Signer
	first *client.ClusterFile // as it was when the console started

	followers followers

	mu     sync.Mutex
	shared *client.Client // for requests that sign nothing; never refreshed by a node's word
	of     api.Cluster    // the members for which it was made
}

// endpoints is all that the page can ask for.
func (c *cluster) endpoints() map[string]endpoint {
	return map[string]endpoint{
		"cluster":   takes(c.name),
		"whoami":    takes(c.whoami),
		"state":     takes(c.state),
		"diagnosis": takes(c.diagnosis),
		"clients":   takes(c.clients),
		"operators": takes(c.operators),
		"audit":     takes(c.audit),

		"ceremonies":       takes(c.ceremonies),
		"ceremony/review":  takes(c.review),
		"ceremony/approve": takes(c.decide(true)),
		"ceremony/deny":    takes(c.decide(false)),
		"device/replace":   takes(c.replace),

		"client/revocation": takes(c.revocation),
		"client/revoke":     takes(c.revoke),

		"plans":         takes(c.plans),
		"plans/waiting": takes(c.waitingPlans),
		"plan/review":   takes(c.reviewPlan),
		"plan/approve":  takes(c.approvePlan),
		"plan/answer":   takes(c.answerPlan),
		"plan/stop":     takes(c.stopPlan),
		"plan/cancel":   takes(c.cancelPlan),

		"keys":         takes(c.keys),
		"key/types":    takes(c.keyTypes),
		"key/show":     takes(c.showKey),
		"key/uses":     takes(c.lastUses),
		"key/users":    takes(c.usersOfKey),
		"key/create":   takes(c.createKey),
		"key/rotate":   takes(c.changeKey(api.KeyRotate)),
		"key/disable":  takes(c.changeKey(api.KeyDisable)),
		"key/enable":   takes(c.changeKey(api.KeyEnable)),
		"key/undelete": takes(c.changeKey(api.KeyUndelete)),
		"key/deletion": takes(c.deletion),
		"key/delete":   takes(c.deleteKey),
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
	return &cluster{app: a, key: s.Signer, first: s.File, shared: s.Client, of: s.File.Cluster}, nil
}

func (c *cluster) close() {
	c.followers.close()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.shared.Close()
}

// file reads the cluster file as it is now: other commands may have changed it.
func (c *cluster) file(ctx context.Context) (*client.ClusterFile, error) {
	file, err := c.app.ReadClusterFile(ctx)
	if err != nil {
		return nil, c.app.WithClusterFileHint(err)
	}
	if file.Cluster.ID != c.first.Cluster.ID {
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

// ask sends a request that signs nothing to the members in the cluster file.
func (c *cluster) ask(ctx context.Context, route string, request, response any) error {
	file, err := c.file(ctx)
	if err != nil {
		return err
	}
	shared, err := c.sharedFor(file)
	if err != nil {
		return err
	}
	_, err = shared.Do(ctx, route, request, response)
	if errors.Is(err, context.DeadlineExceeded) {
		return cli.WithHint("the findings of the overview say which nodes answer", fmt.Errorf("no answer in time: %w", err))
	}
	return err
}

func (c *cluster) sharedFor(file *client.ClusterFile) (*client.Client, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if !reflect.DeepEqual(file.Cluster, c.of) {
		next, err := c.newClient(file)
		if err != nil {
			return nil, err
		}
		c.shared.Close()
		c.shared, c.of = next, file.Cluster
	}
	return c.shared, nil
}

// inSession does work as one command of nodectl would: with the present cluster file, and
// connections of its own. It returns what that command would have said on stderr.
func (c *cluster) inSession(ctx context.Context, work func(s *cli.Session) error) (notes []string, err error) {
	file, err := c.file(ctx)
	if err != nil {
		return nil, err
	}
	own, err := c.newClient(file)
	if err != nil {
		return nil, err
	}
	defer own.Close()
	var said strings.Builder
	app := *c.app
	app.Streams = cli.Streams{Out: io.Discard, Err: io.MultiWriter(&said, c.app.Err)}
	app.ProgressDelay = 2 * requestTime // the page shows that it waits
	err = work(&cli.Session{Client: own, App: &app, File: file, Signer: c.key})
	for line := range strings.Lines(said.String()) {
		notes = append(notes, strings.TrimSpace(line))
	}
	return notes, err
}

// nothing is the request of an endpoint that takes no arguments.
type nothing struct{}

// state is the status, with the load of the devices if a node tells it.
func (c *cluster) state(ctx context.Context, _ nothing) (any, error) {
	ctx, cancel := context.WithTimeout(ctx, lookTime)
	defer cancel()
	var status api.Status
	if err := c.ask(ctx, api.ClusterStatus, nil, &status); err != nil {
		return nil, err
	}
	var list api.Devices
	if c.ask(ctx, api.DeviceList, nil, &list) == nil { // a sealed node has only its status
		status.Devices = list.Devices
	}
	return status, nil
}

// diagnosis leaves out the ceremonies that wait for approvals: the overview shows them with their buttons.
func (c *cluster) diagnosis(ctx context.Context, _ nothing) (any, error) {
	causes, err := diagnose.FindCauses(ctx, c.app, c.key)
	return slices.DeleteFunc(append([]diagnose.Cause{}, causes...), diagnose.Cause.AwaitsApprovals), err
}
