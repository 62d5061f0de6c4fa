package devcmd

import (
	"cmp"
	"context"
	"crypto"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/operator"
)

// demoTimeout limits the whole demo, which normally takes seconds but may take minutes on a busy machine.
const demoTimeout = 10 * time.Minute

// DemoCommand returns the command "nodectl demo".
func DemoCommand(a *cli.App) *cobra.Command {
	var kind string
	c := &cobra.Command{
		Use: "demo", Short: "start a cluster on this machine, destroy a node, restore it, and verify every step",
		Args: cobra.NoArgs,
		Long: `Starts three nodes with software devices on loopback, in a temporary
directory. The demo generates a DKEK (device key encryption key), creates keys,
destroys a node and its device, replaces them, and verifies that every key is
restored. It then tries attacks that must fail. It exits with status 0 only if every
step was verified, and leaves nothing behind.

With --device smartcard-hsm, the nodes use emulated SmartCard-HSMs, in virtual readers
of a PC/SC service that runs in separate namespaces. This requires root, a nodectl
built with make build-hardware, and the Debian packages pcscd and vsmartcard-vpcd.
With --device pkcs11, they use SoftHSM2 tokens in the temporary directory. This
requires the same build and the Debian package softhsm2.`,
		Example: "  nodectl demo\n  nodectl demo --device smartcard-hsm\n  nodectl demo --device pkcs11",
		RunE: func(c *cobra.Command, _ []string) error {
			if err := fipsmode.CheckNode(); err != nil {
				return err
			}
			ctx, cancel := context.WithTimeout(c.Context(), demoTimeout)
			defer cancel()
			dir, err := os.MkdirTemp("", "keycustodian-demo-")
			if err != nil {
				return err
			}
			started := time.Now()
			err = runDemo(ctx, a, dir, kind)
			removeErr := os.RemoveAll(dir)
			if err := cmp.Or(err, removeErr); err != nil {
				return err
			}
			fmt.Fprintf(a.Out, "\nEvery step was proven, in %.1f s. Nothing is left in %s.\n",
				time.Since(started).Seconds(), filepath.Dir(dir))
			return nil
		},
	}
	c.Flags().StringVar(&kind, "device", "soft",
		"`KIND` of device that the nodes use: soft, smartcard-hsm (emulated) or pkcs11 (SoftHSM2)")
	return c
}

// runDemo runs the demo in dir, with devices of the given kind.
func runDemo(ctx context.Context, a *cli.App, dir, kind string) error {
	devices, err := newDemoDevices(ctx, kind, dir)
	if err != nil {
		return err
	}
	err = withCluster(ctx, a, dir, func(cluster *devCluster) error {
		return (&demo{devCluster: cluster, devices: devices}).run(ctx)
	})
	closeErr := devices.close()
	return errors.Join(err, closeErr)
}

// demo is one run of the demo. It holds the state that each chapter leaves for the following ones.
type demo struct {
	*devCluster
	devices   demoDevices
	nodeCount int // of all nodes that were created, including those that are gone
	keys      []demoKey

	aliceKey     crypto.Signer      // the key of the cluster's only operator
	operator     *operator.Operator // acts as Alice
	firstSharing *fsm.SharingRow    // the sharing of the first three nodes
}

// run runs the chapters in order, and stops at the first one that fails.
func (d *demo) run(ctx context.Context) error {
	chapters := []struct {
		title string
		run   func(context.Context) error
	}{
		{"three nodes start", d.prepareNodes},
		{"they form a cluster, and generate the DKEK, which encrypts all other keys", d.setUpCluster},
		{"keys are created", d.createKeys},
		{"keys are used", d.useKeys},
		{"a node is destroyed, with its device", d.destroyNode},
		{"a new node takes its place", d.replaceNode},
		{"every key is restored", d.checkRestoredKeys},
		{"new shares are distributed", d.checkNewShares},
		{"one share is not enough", d.combineTooFewShares},
		{"a tampered share", d.tamperWithShare},
		{"a stolen data directory", d.stealDataDir},
		{"a forged approval", d.forgeApproval},
	}
	defer func() {
		if d.operator != nil {
			d.operator.Close()
		}
	}()
	for i, chapter := range chapters {
		fmt.Fprintf(d.app.Out, "\n%d of %d: %s\n", i+1, len(chapters), chapter.title)
		if err := chapter.run(ctx); err != nil {
			return cli.WithHint("this is a bug: please report it with the whole output",
				fmt.Errorf("demo: %s: %w", chapter.title, err))
		}
	}
	return nil
}

// printOK prints a result that the demo has verified.
func (d *demo) printOK(format string, args ...any) {
	fmt.Fprintf(d.app.Out, "  ok  "+format+"\n", args...)
}

// printNote prints a line of explanation.
func (d *demo) printNote(format string, args ...any) {
	fmt.Fprintf(d.app.Out, "      "+format+"\n", args...)
}

// createNode creates the files of a new node, whose device comes from devices. It does not start the node.
func (d *demo) createNode(ctx context.Context, name string, devices demoDevices) (*devNode, error) {
	ports, err := FreePorts(1)
	if err != nil {
		return nil, err
	}
	d.nodeCount++
	n := d.newNode(name, d.nodeCount)
	return n, n.prepare(ports[0], func() (deviceURIs, error) { return devices.insert(ctx, n) })
}

// addNode starts a new node, and prepares it with the given flags of nodectl node prepare.
func (d *demo) addNode(ctx context.Context, name string, flags ...string) error {
	n, err := d.createNode(ctx, name, d.devices)
	if err != nil {
		return err
	}
	d.nodes = append(d.nodes, n)
	if err := d.start(ctx, n); err != nil {
		return err
	}
	return d.prepareToJoin(ctx, n, flags...)
}

// newestNode returns the node that was added last.
func (d *demo) newestNode() *devNode { return d.nodes[len(d.nodes)-1] }

// runPlan approves a plan as Alice, and follows it to its end.
func (d *demo) runPlan(ctx context.Context, plan *operator.Plan) error {
	if err := d.operator.ApprovePlan(ctx, plan); err != nil {
		return err
	}
	line := d.app.ProgressLine()
	defer line.End()
	showStep := func(done int, _ string) {
		if done < len(plan.Steps) {
			line.Show("      " + plan.Steps[done].Text)
		}
	}
	return d.operator.FollowPlan(ctx, plan, operator.PlanOptions{Folder: d.dir, Progress: showStep})
}

// callNode calls do with a client that connects to n as Alice. It retries while do fails with a retryable error. All
// nodes share this machine, so under load a leader may stall for long enough to cause an election.
func (d *demo) callNode(ctx context.Context, n *devNode, do func(*client.Client) error) error {
	c, err := n.dial(d.aliceKey)
	if err != nil {
		return err
	}
	defer c.Close()
	return n.retry(ctx, func() error { return do(c) })
}

// retry calls do until it succeeds, or fails with an error after which a script must not retry. An unknown outcome is
// such an error: the command may already be in the log, and a retry could apply it twice.
func (n *devNode) retry(ctx context.Context, do func() error) error {
	return n.waitUntil(ctx, "serve a request", func() (bool, error) {
		err := do()
		if err != nil && cli.ExitCode(err) == api.ExitRetry {
			return false, nil
		}
		return true, err
	})
}

// readState returns the cluster's replicated state, which it reads from a new backup.
func (d *demo) readState(ctx context.Context) (state *fsm.View, err error) {
	path := filepath.Join(d.dir, "backup")
	defer os.Remove(path)
	err = d.nodes[0].retry(ctx, func() error {
		backup, err := d.operator.Backup(ctx, path)
		if err == nil {
			state = backup.State
		}
		return err
	})
	return state, err
}

// readSharing returns the current set of shares of the DKEK.
func (d *demo) readSharing(ctx context.Context) (*fsm.SharingRow, error) {
	state, err := d.readState(ctx)
	if err != nil {
		return nil, err
	}
	sharing, ok := state.ProvenSharing()
	if !ok || sharing.Status != fsm.SharingProven {
		return nil, errors.New("the cluster has no verified set of DKEK shares")
	}
	return sharing, nil
}

// countReleases returns how many releases of a share the nodes have recorded in the cluster's ceremonies.
func (d *demo) countReleases(ctx context.Context) (count int, _ error) {
	state, err := d.readState(ctx)
	if err != nil {
		return 0, err
	}
	for ceremony := range state.Ceremonies() {
		count += len(ceremony.Releases)
	}
	return count, nil
}
