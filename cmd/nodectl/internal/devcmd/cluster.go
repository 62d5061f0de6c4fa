// Package devcmd implements the two commands that run a whole cluster on the local machine. Both run each node as a
// child process, with the launcher that begins at withCluster.
//
// [DevCommand] keeps the cluster running, in a directory that persists between runs. [DemoCommand] works through a
// fixed list of chapters in a temporary directory, each of which verifies what it prints. The chapters are in
// demo_story.go and demo_attacks.go.
//
// Both store the seal secrets on the same disk as the data that they encrypt, so neither is fit for real keys.
package devcmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/service"
)

// devCluster is a development cluster: one process for each node, all on loopback.
type devCluster struct {
	app         *cli.App
	dir         string
	nodes       []*devNode
	program     string   // path of this executable
	operatorKey string   // path of the operator's private key
	clusterFile string   // path of the cluster file
	softHSM     *SoftHSM // nil unless the cluster uses SoftHSM2
}

// withCluster calls work with the cluster in dir, which it locks against a second "nodectl dev". When work returns, it
// stops the cluster's nodes. work must start nodes on its own goroutine.
func withCluster(ctx context.Context, a *cli.App, dir string, work func(*devCluster) error) error {
	// On Linux, a node receives SIGTERM when the thread that started it exits (see ChildAttributes),
	// so this thread must live as long as the cluster.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	service.IgnoreHUPAndPIPE()
	unix.Umask(0o077)

	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Join(dir, "seal"), 0o700); err != nil {
		return err
	}
	lock, err := cli.LockFile(ctx, filepath.Join(dir, "lock"), 0) // do not wait for the lock
	if errors.Is(err, cli.ErrLocked) {
		return cli.WithHint("stop the other nodectl dev, or pass a different --dir",
			fmt.Errorf("%s is in use by another nodectl dev", dir))
	}
	if err != nil {
		return err
	}
	defer lock.Close()

	d := &devCluster{
		app: a, dir: dir, operatorKey: filepath.Join(dir, "operator.pem"),
		clusterFile: filepath.Join(dir, "cluster.json"),
	}
	if d.program, err = os.Executable(); err != nil {
		return err
	}
	defer func() { d.stop(d.nodes...) }()
	return work(d)
}

// newNode returns a node with its paths in the cluster's directory. It creates no file.
func (d *devCluster) newNode(name string, number int) *devNode {
	return &devNode{
		number: number, name: name, dir: filepath.Join(d.dir, name), infof: d.app.Infof,
		sealPath: filepath.Join(d.dir, "seal", fmt.Sprint(number)),
	}
}

// start starts the processes of nodes, and waits until they are unsealed.
func (d *devCluster) start(ctx context.Context, nodes ...*devNode) error {
	for _, n := range nodes {
		if err := n.start(ctx, d.program); err != nil {
			return err
		}
	}
	for _, n := range nodes {
		if err := n.waitForSocket(ctx); err != nil {
			return err
		}
	}
	return nil
}

// shutdownTimeout is how long the nodes may take to shut down.
const shutdownTimeout = 10 * time.Second

// stop terminates those of nodes that this process started, and waits for them to exit. It kills
// those that are still running after shutdownTimeout.
func (d *devCluster) stop(nodes ...*devNode) {
	for _, n := range nodes {
		n.signal(unix.SIGTERM)
	}
	ctx, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
	defer cancel()
	for _, n := range nodes {
		if !n.isChild() {
			continue
		}
		select {
		case <-n.exited:
		case <-ctx.Done():
		}
		select { // after the timeout, the select above may ignore that the node has exited
		case <-n.exited:
		default:
			d.app.Infof("%s did not shut down in time; killing it", n.name)
			n.signal(unix.SIGKILL)
			<-n.exited
		}
		n.cleanUp()
	}
}
