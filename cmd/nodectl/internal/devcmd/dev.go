package devcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

const (
	defaultNodes = 3
	maxNodes     = 15
)

// devOptions holds the flags of "nodectl dev".
type devOptions struct {
	dir          string
	nodeCount    int
	nodeCountSet bool // the user specified --nodes, so an existing cluster must have nodeCount nodes
	deviceKinds  []string
	transit      bool
}

// DevCommand returns the command "nodectl dev".
func DevCommand(a *cli.App) *cobra.Command {
	var opts devOptions
	c := &cobra.Command{
		Use: "dev --dir D", Short: "run a cluster for development: separate processes on loopback", Args: cobra.NoArgs,
		Long: `Runs a cluster of separate node processes on loopback until interrupted. Run it
again with the same directory to resume the cluster. Once it prints "ready", the
directory D contains:

  D/env                    environment variables for nodectl; load with . D/env
  D/operator.pem           the key of the only operator
  D/seal/N                 the seal secret of node N
  D/node-N/config.yaml     the node's configuration, for nodectl run --config
  D/node-N/pid, log        the node's process ID and log
  D/node-N/device, data    the node's device and data directory

A node that exits is not restarted: start it with its config.yaml. To simulate a
broken device, delete a device file. The node then starts with a blank device, which
you provision with nodectl device replace.

With --transit, the nodes also serve Vault's Transit API, on this and every later
start. D/transit.env sets VAULT_ADDR for node 1, VAULT_CACERT, and a VAULT_TOKEN with
all permissions for the prefix transit/. Each node's port is the transit-listen
setting in its config.yaml.

With --device pkcs11, each node uses a SoftHSM2 token in D/softhsm, and a second token
to verify shares. This requires a nodectl built with make build-hardware, and the
Debian package softhsm2. With --device soft,pkcs11, every second node uses tokens.

You can move or copy the directory while no node is running. Afterwards, run this
command first, to update the paths in its files. A copy has the same node
identities, so it cannot start while the original is running.

Do not store important keys in this cluster: everything, including the seal secrets,
is on one disk. nodectl cluster status warns of this.`,
		Example: `  nodectl dev --dir /tmp/custodians
  . /tmp/custodians/env && nodectl cluster status
  nodectl dev --dir /tmp/mixed --device soft,pkcs11`,
		RunE: func(c *cobra.Command, _ []string) error {
			if err := fipsmode.CheckNode(); err != nil {
				return err
			}
			if opts.dir == "" {
				return usage.Errorf("dev requires --dir, the directory for the cluster's files")
			}
			if opts.nodeCount < 1 || opts.nodeCount > maxNodes {
				return usage.Errorf("--nodes must be between 1 and %d", maxNodes)
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			if len(opts.deviceKinds) == 0 {
				return usage.Errorf("--device must be soft or pkcs11")
			}
			for _, kind := range opts.deviceKinds {
				if kind != "soft" && kind != pkcs11.Kind {
					return usage.Errorf("--device must be soft or pkcs11, not %.40q", kind)
				}
			}
			opts.nodeCountSet = c.Flags().Changed("nodes")
			return withCluster(ctx, a, opts.dir, func(d *devCluster) error { return d.runDev(ctx, opts) })
		},
	}
	c.Flags().StringVar(&opts.dir, "dir", "", "`DIR` for all of the cluster's files")
	c.Flags().IntVar(&opts.nodeCount, "nodes", defaultNodes, "`NUMBER` of nodes")
	c.Flags().StringSliceVar(&opts.deviceKinds, "device", []string{"soft"},
		"`KINDS` of device, assigned to new nodes in turn: soft, pkcs11 (SoftHSM2)")
	c.Flags().BoolVar(&opts.transit, "transit", false, "serve Vault's Transit API, and write a token to D/transit.env")
	return c
}

// runDev creates or resumes the cluster, and runs it until ctx is done.
func (d *devCluster) runDev(ctx context.Context, opts devOptions) error {
	if err := d.prepare(ctx, opts); err != nil {
		return err
	}

	// Transit stays enabled if an earlier run has created its CA certificate.
	transit := opts.transit || !cli.IsMissingOrEmpty(d.transitFile("ca.pem"))
	if transit {
		if err := d.configureTransit(ctx); err != nil {
			return err
		}
	}

	if err := d.start(ctx, d.nodes...); err != nil {
		return err
	}
	if err := d.bootstrap(ctx); err != nil {
		return err
	}

	if err := d.writeEnv(); err != nil {
		return err
	}
	if transit {
		if err := d.writeTransitEnv(); err != nil {
			return err
		}
	}
	fmt.Fprintf(d.app.Out, "ready\n. %s\n", words.ShellQuote(filepath.Join(d.dir, "env")))
	d.app.Infof("%s running; press Ctrl-C to stop", words.Count(len(d.nodes), "node is", "nodes are"))
	d.reportExits(ctx)
	return nil
}

// prepare creates the operator's key if it is missing, and creates or loads the configuration of each node.
// If the cluster's directory has been moved or copied, it updates the paths in those configurations.
func (d *devCluster) prepare(ctx context.Context, opts devOptions) error {
	configs, err := filepath.Glob(filepath.Join(d.dir, "node-*", "config.yaml"))
	if err != nil {
		return err
	}
	count := opts.nodeCount
	if existing := len(configs); existing > 0 {
		if opts.nodeCountSet && existing != count {
			return cli.WithHint("omit --nodes to resume that cluster, or pass a different --dir",
				usage.Errorf("%s holds a cluster of %s, not %d", d.dir, words.Count(existing, "node"), count))
		}
		count = existing
	}

	if _, err := os.Stat(d.operatorKey); errors.Is(err, os.ErrNotExist) {
		if _, err := d.nodectl("client", "new", "--out", d.operatorKey, "--name", "developer"); err != nil {
			return err
		}
	}

	ports, err := FreePorts(count)
	if err != nil {
		return err
	}
	if err := d.openSoftHSMIfUsed(opts.deviceKinds); err != nil {
		return err
	}
	for i := range count {
		n := d.newNode(fmt.Sprintf("node-%d", i+1), i+1)
		createDevice := n.softDevice
		if opts.deviceKinds[i%len(opts.deviceKinds)] == pkcs11.Kind {
			createDevice = func() (deviceURIs, error) { return d.softHSM.createNodeTokens(ctx, n.name) }
		}
		if err := n.prepare(ports[i], createDevice); err != nil {
			return err
		}
		d.nodes = append(d.nodes, n)
	}
	return d.commitMove(ctx)
}

// openSoftHSMIfUsed opens the SoftHSM2 directory if it exists or if --device includes pkcs11.
func (d *devCluster) openSoftHSMIfUsed(deviceKinds []string) (err error) {
	dir := filepath.Join(d.dir, "softhsm")
	if _, err := os.Stat(dir); err != nil && !slices.Contains(deviceKinds, pkcs11.Kind) {
		return nil
	}
	if d.softHSM, err = OpenSoftHSM(dir); err != nil {
		return err
	}
	return d.softHSM.setEnv()
}

// writeEnv writes the file "env", which a shell can source to act as the operator of this cluster.
func (d *devCluster) writeEnv() error {
	var addresses []string
	for _, n := range d.nodes {
		addresses = append(addresses, n.listen)
	}
	text := fmt.Sprintf("export NODECTL_ADDR=%s\nexport NODECTL_CLUSTER=%s\nexport NODECTL_KEY=%s\n",
		words.ShellQuote(strings.Join(addresses, ",")),
		words.ShellQuote(d.clusterFile), words.ShellQuote(d.operatorKey))
	if d.softHSM != nil {
		text += "export SOFTHSM2_CONF=" + words.ShellQuote(d.softHSM.ConfigPath()) + "\n"
	}
	return os.WriteFile(filepath.Join(d.dir, "env"), []byte(text), 0o600)
}

// reportExits prints a message whenever a child process exits. It returns when ctx is done.
func (d *devCluster) reportExits(ctx context.Context) {
	exits := make(chan *devNode)
	for _, n := range d.nodes {
		if !n.isChild() {
			continue
		}
		go func() {
			select {
			case <-n.exited:
			case <-ctx.Done():
				return
			}
			select {
			case exits <- n:
			case <-ctx.Done():
			}
		}()
	}
	for {
		select {
		case <-ctx.Done():
			return
		case n := <-exits:
			d.app.Infof("%s has exited (%v); to restart it, run nodectl run --config %s",
				n.name, cmp.Or[any](n.exitErr, "exit status 0"), words.ShellQuote(n.configPath))
		}
	}
}
