package devcmd

import (
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"net"
	"os"
	"path/filepath"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/operator"
)

// demoNode is a node that runs in this process. dir is its data directory. sealPath is the file with its seal
// secret, the key under which the node encrypts its secrets on disk.
type demoNode struct {
	*node.Node
	name, dir, sealPath string
	socket              string // the path of its Unix socket, if it has one
}

// newOperatorKey generates a private key and returns it with the operator that it identifies.
func newOperatorKey(name string) (ed25519.PrivateKey, fsm.Operator, error) {
	public, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, fsm.Operator{}, err
	}
	spki, err := x509.MarshalPKIXPublicKey(public)
	return key, fsm.Operator{Name: name, Public: spki}, err
}

// prepareNode starts a node, allows Alice to add it to her cluster, and returns the code that identifies it.
func (d *Demo) prepareNode(ctx context.Context, name string) (code string, _ error) {
	n, err := d.startNode(ctx, name)
	if err != nil {
		return "", err
	}
	socket, err := client.New(client.Config{Addresses: []string{"unix:" + n.socket}})
	if err != nil {
		return "", err
	}
	defer socket.Close()
	request := api.SetupPrepareRequest{Operators: d.operatorKeys(), Approvals: 1}
	if d.firstSharing != nil {
		request.Cluster = d.firstSharing.Plan.Cluster.String()
	}
	if _, err := socket.SetupPrepare(ctx, request); err != nil {
		return "", err
	}
	device, err := socket.DeviceInfo(ctx, api.DeviceQuery{})
	return nodecode.Code{
		Name: name, ID: n.ID(), Fingerprint: n.Fingerprint(), Address: n.Addr(),
		DeviceKind: device.Kind, DeviceSerial: device.Serial,
	}.String(), err
}

func (d *Demo) operatorKeys() []api.OperatorKey {
	return []api.OperatorKey{{Name: d.alice.Name, Public: d.alice.Public}}
}

// runPlan approves a plan as Alice, and follows it to its end.
func (d *Demo) runPlan(ctx context.Context, plan *operator.Plan) error {
	if err := d.operator.ApprovePlan(ctx, plan); err != nil {
		return err
	}
	line := d.App.ProgressLine()
	defer line.End()
	showStep := func(done int, _ string) {
		if done < len(plan.Steps) {
			line.Show("      " + plan.Steps[done].Text)
		}
	}
	return d.operator.FollowPlan(ctx, plan, operator.PlanOptions{Folder: d.dir, Progress: showStep})
}

// startNode creates a seal secret and a device for a new node, opens the node, and appends it to d.nodes.
func (d *Demo) startNode(ctx context.Context, name string) (*demoNode, error) {
	n := &demoNode{name: name, dir: filepath.Join(d.dir, name), sealPath: filepath.Join(d.dir, "seal", name)}
	n.socket = n.dir + ".socket"
	if err := os.MkdirAll(filepath.Dir(n.sealPath), 0o700); err != nil {
		return nil, err
	}
	if err := GenerateSealFile(n.sealPath); err != nil {
		return nil, err
	}
	uris, err := d.devices.insert(ctx, n)
	if err != nil {
		return nil, err
	}
	if n.Node, err = d.openNode(ctx, n, "file:"+n.sealPath, uris); err != nil {
		return nil, err
	}
	d.nodes = append(d.nodes, n)
	return n, nil
}

// openNode opens a node on a free loopback port. sealSource locates its seal secret, as in "file:PATH".
func (d *Demo) openNode(ctx context.Context, n *demoNode, sealSource string, uris deviceURIs) (*node.Node, error) {
	source, err := secret.ParseSource(sealSource, "seal secret")
	if err != nil {
		return nil, err
	}
	device, err := drivers.Open(ctx, uris.device)
	if err != nil {
		return nil, err
	}
	addr, err := FreeAddress()
	if err != nil {
		return nil, errors.Join(err, device.Close())
	}
	config := node.Config{Dir: n.dir, Name: n.name, Listen: addr, Socket: n.socket, Device: device, Seal: source}
	if uris.scratch != "" {
		config.OpenScratch = func(ctx context.Context) (hsm.Token, error) {
			return drivers.OpenScratch(ctx, uris.scratch)
		}
	}
	return node.Open(ctx, config)
}

// FreeAddress returns a loopback address whose port is currently unused. It does not reserve the port.
func FreeAddress() (string, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return "", err
	}
	return listener.Addr().String(), listener.Close()
}

func (d *Demo) closeAll() {
	ctx, cancel := context.WithTimeout(context.Background(), daemon.CloseTimeout)
	defer cancel()
	if d.operator != nil {
		d.operator.Close()
	}
	for _, n := range d.nodes {
		n.Close(ctx)
	}
	d.nodes = nil
}

// waitForLeader waits until one of the nodes is the Raft leader, and returns that node.
func (d *Demo) waitForLeader(ctx context.Context) (leader *demoNode, err error) {
	err = d.waitUntil(ctx, func() string { return "waiting for a leader" }, func() (bool, error) {
		for _, n := range d.nodes {
			if n.Leads() {
				leader = n
				return true, nil
			}
		}
		return false, nil
	})
	return leader, err
}

// RetryOnNoLeader calls do, and retries while it fails for lack of a leader or with a retryable API error.
// All nodes share this machine, so under load a leader may stall for long enough to cause an election.
func (d *Demo) RetryOnNoLeader(ctx context.Context, do func() error) error {
	return d.waitUntil(ctx, func() string { return "waiting for a leader" }, func() (bool, error) {
		err := do()
		if refusal, ok := errors.AsType[*api.Error](err); ok && refusal.Code.Exit() == api.ExitRetry {
			return false, nil
		}
		// If the outcome is unknown, the command may already be in the log, and a retry could apply it twice.
		if errors.Is(err, node.ErrNoLeader) && !errors.Is(err, node.ErrOutcomeUnknown) {
			return false, nil
		}
		return err == nil, err
	})
}

// callWithRetry is [Demo.RetryOnNoLeader] for a call with a request and a result.
func callWithRetry[Request, Result any](
	ctx context.Context, d *Demo, call func(context.Context, Request) (Result, error), request Request,
) (result Result, err error) {
	err = d.RetryOnNoLeader(ctx, func() (err error) {
		result, err = call(ctx, request)
		return err
	})
	return result, err
}

// waitForSharing returns the proven sharing that includes the newest node. It waits until every node has such a
// sharing, because later steps of the demo read each node's local state.
func (d *Demo) waitForSharing(ctx context.Context) (sharing *fsm.SharingRow, err error) {
	err = d.waitUntil(ctx, func() string { return "waiting for all nodes" }, func() (ok bool, _ error) {
		for _, n := range d.nodes {
			sharing, ok = n.View().ProvenSharing()
			if !ok || sharing.Status != fsm.SharingProven || sharing.Plan.HolderIndex(d.newestNode().ID()) < 0 {
				return false, nil
			}
		}
		return true, nil
	})
	return sharing, err
}

// newestNode returns the node that was started last.
func (d *Demo) newestNode() *demoNode { return d.nodes[len(d.nodes)-1] }
