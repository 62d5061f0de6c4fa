package nodecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
)

// setup holds the state of one run of node setup or node prepare. There is no record of completed steps: each step
// inspects the machine to find out whether it is still needed.
//
// The seal secret encrypts the node's secrets on disk, and a node is "sealed" until it has received that secret. The
// result of a run is the node code: the public description by which operators add the node to a plan.
type setup struct {
	app      *cli.App
	embedded bool // set for node prepare: a host program runs and configures the node

	// The values of flags.
	configPath, sealCopyDir, soPINSource, startCommand, settingsFrom string
	operatorFiles, operatorKeys                                      []string

	request   api.SetupPrepareRequest // specifies the operators whose plan the node will accept
	cfg       settings.Config
	newConfig bool              // the configuration file does not exist yet, or names only cards
	cards     map[string]string // the settings of a file that names only cards
	update    *configUpdate     // nil unless the existing configuration file must change
	service   service
	socket    *client.Client // a client for the node's Unix socket
	changed   bool           // this run has installed, started or unsealed the node

	tlsFiles map[string][]byte // the certificate chain and private key of --api-cert-stdin, by path

	// defaulted is true for the name of each setting that the user did not specify. It is nil unless newConfig is set.
	defaulted map[string]bool
}

func nodeSetup(a *cli.App) *cobra.Command {
	s := &setup{app: a}
	var certificateOnStdin bool
	c := &cobra.Command{
		Use: "setup", Short: "prepare this machine, start its node, and print the node code", Args: cobra.NoArgs,
		Long: `Sets up a node on this machine. The command checks the ports, clock, device and
permissions, writes a configuration with daily backups, generates the seal secret and
a backup copy of it, and starts the node. It then prints the node code. The code is
public, and the operators need it for cluster setup, cluster change or node replace.

Specify the operators with --operator for a new cluster, or with --cluster for an
existing one. The node joins a cluster only through a plan that they approve. Every
setting of nodectl run is also accepted as a flag. A configuration that nodectl device
enroll --blank has created is completed, and its cards are used.

If the command is interrupted, or the node restarts before it has joined, run the
command again. Until the node has joined, you can also add or correct flags: the command
updates those settings in the configuration, and restarts the node. Without systemd,
stop the node first. The name, the directory and a seal source other than prompt cannot
change. A member's configuration, a seal secret and a device are never replaced.

The seal secret encrypts the node's secrets on disk. Under systemd, it is protected
by the TPM. Without a TPM, you must enter it after each start, unless --seal-source
specifies a file on another disk. On a member, --seal-copy without --operator or
--cluster verifies the copy and encrypts it with the TPM again, as a new TPM requires.

Without systemd, or with a non-default --config, the node is started with
--start-command if that is set, and otherwise as a background process.`,
		Example: `  nodectl node setup --name a --listen 10.0.0.1:7400 --seal-copy /media/usb ` +
			`--operator alice.person --operator bob.person --operator carol.person
  nodectl node setup --name d --listen 10.0.0.4:7400 --seal-copy /media/usb --cluster cluster.json`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if s.hasOnlySealCopy(c) {
				return s.restoreCredential(ctx, c)
			}
			if err := s.readOperators(ctx, c.Flags().Changed("cluster")); err != nil {
				return err
			}
			// The command lines that nodectl node commands prints have placeholders, which the user must replace.
			for _, setting := range s.cfg.Settings() {
				if strings.Contains(setting.Value(), placeholder) {
					return usage.Errorf("replace the placeholder %s in --%s", placeholder, setting.Name)
				}
			}
			if certificateOnStdin {
				if err := s.readCertificate(ctx, c.Flags()); err != nil {
					return err
				}
			}
			if err := s.loadConfig(ctx, c); err != nil {
				return err
			}
			if s.needsSOPIN() && strings.Contains(s.soPINSource, placeholder) {
				return usage.Errorf("replace the placeholder %s in --so-pin-source, for example with file:PATH",
					placeholder)
			}
			a.Addr = "unix:" + s.cfg.Socket
			return s.run(ctx, s.unseal)
		},
	}

	s.addPrepareFlags(c)
	f := c.Flags()
	f.StringVar(&s.sealCopyDir, "seal-copy", "",
		"`DIR` on a removable disk for NAME.seal, the backup copy of the seal secret")
	f.StringVar(&s.configPath, "config", serviceConfig, "YAML configuration `FILE` to create, or to use if it exists")
	f.StringVar(&s.startCommand, "start-command", "", "shell `COMMAND` that starts the node's service and then exits")
	f.StringVar(&s.settingsFrom, "settings-from", "",
		"copy default settings from another node's configuration `FILE`, except those specific to its machine")
	cli.RejectEmpty(c, "settings-from")
	f.BoolVar(&certificateOnStdin, "api-cert-stdin", false,
		"read api-cert and api-cert-key from stdin, and store them beside the configuration")
	s.cfg.RegisterFlags(c)
	f.Lookup("seal-source").Usage = "where the node gets its seal secret: `SOURCE` is credential:seal (the TPM), " +
		"file:PATH or prompt; by default the TPM if there is one, else prompt"
	f.Lookup("backup-dir").Usage = "`DIR` for backups; by default " + serviceBackups +
		", or PATH-backups with --dir PATH"
	f.Lookup("socket").Usage = "`PATH` of the Unix socket; by default " + serviceSocket +
		" under systemd, otherwise in the data directory"
	return c
}

// readOperators fills in s.request with the operators whose plan the node will accept. They come from the cluster file
// if hasCluster is set, and otherwise from --operator and --operator-key.
func (s *setup) readOperators(ctx context.Context, hasCluster bool) (err error) {
	r, count := &s.request, len(s.operatorFiles)+len(s.operatorKeys)
	hasNewClusterFlags := count > 0 || r.Approvals != 0
	if (hasCluster && hasNewClusterFlags) || (!hasCluster && count == 0) {
		return usage.Errorf("specify either --operator (and optionally --approvals) for a new cluster, " +
			"or --cluster for an existing one")
	}
	if hasCluster && r.Adopt {
		return usage.Errorf("--adopt requires a new cluster: pass --operator instead of --cluster")
	} else if hasCluster {
		file, err := s.app.ReadClusterFile(ctx)
		if err != nil {
			return err
		}
		if file.Operators == nil {
			return cli.WithHint("pass a copy of an operator's cluster file with --cluster",
				fmt.Errorf("cluster file %s lists no operators", s.app.ClusterPath()))
		}
		r.Cluster, r.Operators, r.Approvals = file.Cluster.ID, file.Operators.Operators, file.Operators.Approvals
		return nil
	}

	if r.Approvals == 0 {
		r.Approvals = min(2, count)
	}
	if r.Approvals < 1 || r.Approvals > count {
		return usage.Errorf("--approvals must be between 1 and %d, the number of operators", count)
	}
	if r.Operators, err = s.app.ReadOperators(ctx, s.operatorFiles); err != nil {
		return err
	}
	for _, text := range s.operatorKeys {
		operator, err := parseOperatorKey(text)
		if err != nil {
			return err
		}
		r.Operators = append(r.Operators, operator)
	}
	return nil
}

// run installs and starts the node if necessary, prepares it to join a cluster unless it is already a member, and
// prints its node code. waitReady must return the status of the unsealed node, or an error.
func (s *setup) run(ctx context.Context, waitReady func(context.Context) (api.Status, error)) (err error) {
	if err := secret.SetNonDumpable(); err != nil {
		return err
	}
	if s.socket, err = s.app.SocketClient(); err != nil {
		return err
	}
	defer s.socket.Close()

	if s.update != nil {
		if err := s.stopForUpdate(ctx); err != nil {
			return err
		}
	}
	if !s.embedded && !s.isListening() {
		if err := s.install(ctx); err != nil {
			return err
		}
	}
	status, err := waitReady(ctx)
	if err != nil {
		return err
	}

	s.cfg.Name = status.Node.Name
	device, err := s.socket.DeviceInfo(ctx, api.DeviceQuery{})
	if err != nil {
		return err
	}
	s.app.Infof("node %s has the fingerprint %s and device %s %s",
		s.cfg.Name, status.Node.Fingerprint, device.Kind, device.Serial)
	isMember := status.Cluster.ID != ""
	// A node stores the ID before it creates the cluster. If that was interrupted, it accepts a new preparation.
	mayResumeInit := s.request.Cluster == "" && s.request.Adopt == holdsDKEK(device)
	if !isMember || mayResumeInit {
		err = s.prepare(ctx, device)
		isMember = errors.Is(err, &api.Error{Code: api.CodeExists})
	}
	if isMember && s.request.Cluster != "" && s.request.Cluster != status.Cluster.ID {
		err = cli.WithHint("use another machine, or check that --cluster specifies the intended cluster file",
			fmt.Errorf("this node is a member of another cluster (%s, not %s)", status.Cluster.ID, s.request.Cluster))
	} else if isMember {
		// A node that has just started does not know the cluster's name yet.
		s.app.Infof("%s is already a member of cluster %s", s.cfg.Name, status.Cluster.ID)
		// A node that restarted after it joined, but before its device was initialised, needs the SO-PIN again.
		err = s.enterSOPIN(ctx, device)
	}
	if err != nil {
		return err
	}

	code, err := s.nodeCode(ctx, status.Node, device)
	if err != nil {
		return err
	}
	return s.app.PrintResult(struct {
		Code    string `json:"code"`
		Member  bool   `json:"member"`
		Changed bool   `json:"changed"`
	}{code.String(), isMember, s.changed}, func(io.Writer) { fmt.Fprintln(s.app.Out, code) }) // bypasses line wrapping
}

// install checks the machine, writes the files that are missing or outdated, and starts the node.
func (s *setup) install(ctx context.Context) error {
	if s.newConfig && s.hasSealedData() {
		return cli.WithHint("pass that node's configuration with --config. "+
			"To set up a separate node, choose a different --dir and --device",
			fmt.Errorf("data directory %s or the device already belongs to a node, "+
				"but configuration file %s does not exist", s.cfg.Dir, s.configPath))
	}
	seal, err := s.planSeal(ctx)
	defer seal.secret.Wipe()
	if err != nil {
		return err
	}

	// The directories must exist before the permissions of the node's user can be checked.
	if err = s.createDirs(); err == nil {
		err = s.writeTLSFilesAndCheck(ctx, seal)
	}
	if err != nil {
		s.service.removeCreatedDirs()
		return err
	}

	s.changed = true
	if s.update != nil {
		err = s.writeUpdate(seal)
	} else if err = s.writeConfig(); err == nil {
		err = s.writeSeal(seal)
	}
	if err != nil {
		return err
	}
	return s.start(ctx)
}

func (s *setup) createDirs() error {
	nodeDirs := []string{s.cfg.Dir, s.cfg.Backups.Dir, filepath.Dir(s.cfg.Socket)}
	if s.service.systemd {
		nodeDirs = append(nodeDirs, serviceLogs)
	}
	for _, dir := range slices.DeleteFunc(nodeDirs, func(dir string) bool { return dir == "" }) {
		if err := s.service.createDir(dir, true /* ownedByNode */); err != nil {
			return err
		}
	}
	return s.service.createDir(filepath.Dir(s.configPath), false /* ownedByNode */)
}
