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
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/operatorcmd"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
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
	newConfig bool // the configuration file does not exist yet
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
		Long: `Checks ports, clock, device and permissions. Then writes a configuration with daily
backups, makes the seal secret and its copy, starts the node, and prints the node
code, which is public. The operators need it for cluster setup, cluster change or
node replace.

The node enters a cluster only by a plan that these operators approve: those of
--operator for a new cluster, or those in the file of --cluster. It forgets them if
it restarts before that. Then, or after an interruption, run this command again. It
overwrites no configuration, seal secret or device. If the waiting node runs with
other settings than those configured, the command fails: stop the node first.

Each setting of nodectl run is a flag here. Under systemd, a TPM keeps the seal
secret. Without one it is entered after each start, unless --seal-source names a
file on another disk.

Without systemd, or with another --config, the node is started by --start-command,
or else as a background process.`,
		Example: `  nodectl node setup --name a --listen 10.0.0.1:7400 --seal-copy /media/usb ` +
			`--operator alice.person --operator bob.person --operator carol.person
  nodectl node setup --name d --listen 10.0.0.4:7400 --seal-copy /media/usb --cluster cluster.json`,
		RunE: func(c *cobra.Command, _ []string) error {
			ctx, cancel := a.Context(c)
			defer cancel()
			if err := s.readOperators(ctx, c.Flags().Changed("cluster")); err != nil {
				return err
			}
			// The command lines that nodectl node commands prints have placeholders, which the user must replace.
			for _, setting := range s.cfg.Settings() {
				if strings.Contains(setting.Value(), placeholder) {
					return cli.UsageErrorf("replace the placeholder %s in --%s", placeholder, setting.Name)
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
			a.Addr = "unix:" + s.cfg.Socket
			return s.run(ctx, s.unseal)
		},
	}

	s.addPrepareFlags(c)
	f := c.Flags()
	f.StringVar(&s.sealCopyDir, "seal-copy", "", "`FOLDER` on a removable disk for NAME.seal, the seal secret's copy")
	f.StringVar(&s.configPath, "config", serviceConfig, "YAML `FILE` to write, or to use if it exists")
	f.StringVar(&s.startCommand, "start-command", "", "shell `COMMAND` that starts the node's service, and returns")
	f.StringVar(&s.settingsFrom, "settings-from", "",
		"another node's configuration `FILE`, whose settings are the defaults, except those specific to its machine")
	f.BoolVar(&certificateOnStdin, "api-cert-stdin", false,
		"read api-cert and api-cert-key from stdin, and store them beside the configuration")
	s.cfg.RegisterFlags(c)
	f.Lookup("seal-source").Usage = "where the node gets its seal secret: `SOURCE` is credential:seal (the TPM), " +
		"file:PATH or prompt; by default the TPM if there is one, else prompt"
	f.Lookup("backup-dir").Usage = "`FOLDER` for backups; by default " + serviceBackups + ", or with --dir beside that"
	f.Lookup("socket").Usage = "`PATH` of the unix socket; by default " + serviceSocket + ", or without " +
		"systemd in --dir"
	return c
}

// readOperators fills in s.request with the operators whose plan the node will accept. They come from the cluster file
// if hasCluster is set, and otherwise from --operator and --operator-key.
func (s *setup) readOperators(ctx context.Context, hasCluster bool) (err error) {
	r, count := &s.request, len(s.operatorFiles)+len(s.operatorKeys)
	hasNewClusterFlags := count > 0 || r.Approvals != 0
	if (hasCluster && hasNewClusterFlags) || (!hasCluster && count == 0) {
		return cli.UsageErrorf("give either --operator and --approvals for a new cluster, or --cluster for an existing one")
	}
	if hasCluster && r.Adopt {
		return cli.UsageErrorf("--adopt is for a new cluster: give --operator instead of --cluster")
	} else if hasCluster {
		file, err := s.app.ReadClusterFile(ctx)
		if err != nil {
			return err
		}
		if file.Operators == nil {
			return cli.WithHint("give an operator's cluster file",
				fmt.Errorf("%s names no operators", s.app.ClusterPath()))
		}
		r.Cluster, r.Operators, r.Approvals = file.Cluster.ID, file.Operators.Operators, file.Operators.Approvals
		return nil
	}

	if r.Approvals == 0 {
		r.Approvals = min(2, count)
	}
	if r.Approvals < 1 || r.Approvals > count {
		return cli.UsageErrorf("--approvals must be from 1 to %d, the number of operators", count)
	}
	if r.Operators, err = operatorcmd.ReadOperators(ctx, s.app, s.operatorFiles); err != nil {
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
	s.app.Infof("%s has the key %s and device %s %s", s.cfg.Name, status.Node.Fingerprint, device.Kind, device.Serial)
	isMember := status.Cluster.ID != ""
	switch {
	case !isMember:
		err = s.prepare(ctx, device)
	case s.request.Cluster != "" && s.request.Cluster != status.Cluster.ID:
		err = cli.WithHint("use another machine", errors.New("this node is a member of another cluster"))
	default:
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

// install checks the machine, writes the files that are missing, and starts the node.
func (s *setup) install(ctx context.Context) error {
	if s.newConfig && s.hasSealedData() {
		return cli.WithHint("name that node's configuration with --config, or choose another --dir and --device",
			fmt.Errorf("%s or the device belongs to a node already, and %s does not exist", s.cfg.Dir, s.configPath))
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
	if err := s.writeConfig(); err != nil {
		return err
	}
	if err := s.writeSeal(seal); err != nil {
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
