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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/clustercmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// pollTimeout limits the requests that the page polls with, so that it can report promptly that no node responds.
const pollTimeout = 20 * time.Second

// cluster implements the endpoints that the console's web page requests. It calls the nodes with the key of the
// caller, the user who started the console.
type cluster struct {
	app         *cli.App
	key         crypto.Signer
	initialFile *client.ClusterFile // the cluster file as it was when the console started

	followers followers // background goroutines that sign the steps of approved plans

	mu sync.Mutex
	// shared sends the requests that need no signed approval. Its members come from the cluster file and are never
	// refreshed from a node's response.
	shared        *client.Client
	sharedCluster api.Cluster // the membership for which shared was created
}

// endpoints returns the operations that the page can request, keyed by their path below /api/.
func (c *cluster) endpoints() map[string]endpoint {
	return map[string]endpoint{
		"cluster":   jsonEndpoint(c.nameAndID),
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
		"plan/answer":   jsonEndpoint(c.confirmPlanPrompt),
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

// connect loads the key and the cluster file. It contacts no node, because the console must also start while the
// cluster is down.
func connect(ctx context.Context, a *cli.App) (*cluster, error) {
	if strings.HasPrefix(strings.TrimSpace(a.FlagOrEnv(a.Addr, "NODECTL_ADDR", "")), "unix:") {
		return nil, cli.WithHint("pass --addr HOST:PORT, or omit the address to use those in the cluster file",
			usage.Errorf("the console cannot use a node's Unix socket, because it must authenticate with your key"))
	}
	if info, err := os.Stat(a.ClusterPath()); err == nil && !info.Mode().IsRegular() {
		return nil, cli.WithHint("specify a regular file with NODECTL_CLUSTER or --cluster",
			fmt.Errorf("cluster file %s must be a regular file, because the console rereads it", a.ClusterPath()))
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

// readClusterFile rereads the cluster file, which other commands may have changed. It fails if the file now
// describes a different cluster.
func (c *cluster) readClusterFile(ctx context.Context) (*client.ClusterFile, error) {
	file, err := c.app.ReadClusterFile(ctx)
	if err != nil {
		return nil, c.app.WithClusterFileHint(err)
	}
	if file.Cluster.ID != c.initialFile.Cluster.ID {
		return nil, cli.WithHint("restart nodectl console",
			errors.New("the cluster file has changed and now describes a different cluster"))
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

// call sends a request through the shared client. Operations that sign an approval use inSession instead.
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
		return cli.WithHint("check the findings on the overview page to see which nodes respond",
			fmt.Errorf("the cluster did not respond in time: %w", err))
	}
	return err
}

// sharedClient returns the shared client, after replacing it if the cluster's description in file has changed.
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

// inSession runs work like a separate nodectl command, with the current cluster file and its own connections. It
// returns the lines that work wrote to standard error, which also appear on the console's terminal.
func (c *cluster) inSession(ctx context.Context, work func(s *cli.Session) error) (notes []string, err error) {
	file, err := c.readClusterFile(ctx)
	if err != nil {
		return nil, err
	}
	sessionClient, err := c.newClient(file)
	if err != nil {
		return nil, err
	}
	defer sessionClient.Close()

	var stderr strings.Builder
	app := *c.app
	app.Streams = cli.Streams{Out: io.Discard, Err: io.MultiWriter(&stderr, c.app.Err)}
	app.ProgressDelay = 2 * requestTimeout // suppresses progress messages; the page has its own indicator
	err = work(&cli.Session{Client: sessionClient, App: &app, File: file, Signer: c.key})
	for line := range strings.Lines(stderr.String()) {
		notes = append(notes, strings.TrimSpace(line))
	}
	return notes, err
}

// empty is the request of an endpoint that takes no arguments.
type empty struct{}

// state returns the cluster's status, including the load on each device if a node reports it.
func (c *cluster) state(ctx context.Context, _ empty) (any, error) {
	ctx, cancel := context.WithTimeout(ctx, pollTimeout)
	defer cancel()
	var status api.Status
	if err := c.call(ctx, api.ClusterStatus, nil, &status); err != nil {
		return nil, err
	}
	var list api.Devices
	// An error is ignored, because a sealed node (one without its PIN, for example) serves only its status.
	if err := c.call(ctx, api.DeviceList, nil, &list); err == nil {
		status.Devices = list.Devices
	}
	return status, nil
}

// diagnosis returns the findings of nodectl cluster diagnose. It omits ceremonies that await approval, because the
// overview page shows those separately, with their buttons.
func (c *cluster) diagnosis(ctx context.Context, _ empty) (any, error) {
	causes, err := clustercmd.FindCauses(ctx, c.app, c.key)
	for i, cause := range causes {
		causes[i].What = describe.Warning(api.Topic(cause.Check), cause.What)
	}
	// The copy is never nil, so that an empty result is encoded as [] and not as null.
	return slices.DeleteFunc(append([]clustercmd.Cause{}, causes...), clustercmd.Cause.AwaitsApprovals), err
}
