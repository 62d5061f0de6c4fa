package nodecmd

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/daemon"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/sealcmd"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// startTimeout limits each of two waits: for the node to open its socket, and for it to open its device.
const startTimeout = 2 * time.Minute

func (s *setup) isListening() bool { return acceptsConnections(s.cfg.Socket) }

func acceptsConnections(socket string) bool {
	conn, err := net.Dial("unix", socket)
	if err == nil {
		conn.Close()
	}
	return err == nil
}

// pollUntil calls done repeatedly until it returns true. It fails when ctx is done or startTimeout has passed.
func (s *setup) pollUntil(ctx context.Context, done func() bool) error {
	defer s.app.StartProgress("waiting for the node")()
	ctx, cancel := context.WithTimeoutCause(ctx, startTimeout, fmt.Errorf("the node did not start in %v", startTimeout))
	defer cancel()
	for tick := time.Tick(50 * time.Millisecond); !done(); {
		select {
		case <-tick:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// start starts the node, and waits for its socket.
func (s *setup) start(ctx context.Context) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	logName := "the node's log"
	switch {
	case s.service.systemd:
		logName = "journalctl -u " + serviceName
		err = s.startUnit(ctx)
	case s.startCommand != "":
		c := exec.CommandContext(ctx, "sh", "-c", s.startCommand)
		c.Stdout, c.Stderr = s.app.Err, s.app.Err
		err = c.Run()
	default:
		logName = filepath.Join(s.cfg.Dir, "node.log")
		err = s.startProcess(logName, cancel) // if the process exits, the wait below is cancelled
	}
	if err == nil {
		err = s.pollUntil(ctx, s.isListening)
	}
	if err != nil {
		return cli.WithHint("see "+logName+", and then run this command again",
			fmt.Errorf("cannot start the node: %w", err))
	}
	return nil
}

// startUnit enables and starts the systemd unit. For a new node, it first writes the drop-in file.
func (s *setup) startUnit(ctx context.Context) error {
	if !s.hasSealedData() {
		if err := s.writeDropIn(); err != nil {
			return err
		}
	}
	if err := systemctl(ctx, "daemon-reload"); err != nil {
		return err
	}
	s.app.Infof("enabling and starting %s.service", serviceName)
	return systemctl(ctx, "enable", "--now", serviceName)
}

func (s *setup) writeDropIn() error {
	os.Remove(serviceDropIn) // a previous run may have used other settings
	if err := s.service.createDir(filepath.Dir(serviceDropIn), false /* ownedByNode */); err != nil {
		return err
	}
	return s.createFile(serviceDropIn, []byte(s.dropIn()), 0o644, false /* ownedByNode */)
}

// startProcess starts the node as a background process that outlives this command. If the node exits first, onExit is
// called with a non-nil error.
func (s *setup) startProcess(logPath string, onExit func(error)) error {
	c, err := s.service.nodectlCommand(context.Background(), "run", "--config", s.configPath)
	if err != nil {
		return err
	}
	log, err := os.OpenFile(logPath, os.O_WRONLY|os.O_CREATE|os.O_APPEND|syscall.O_NOFOLLOW, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	c.Stdout, c.Stderr = log, log
	if err := c.Start(); err != nil {
		return err
	}
	go func() {
		err := c.Wait()
		onExit(cmp.Or(err, errors.New("the process exited")))
	}()
	s.app.Infof("started the node as process %d, with its log in %s", c.Process.Pid, logPath)
	s.app.Infof("warning: the node will not start after a reboot: "+
		"configure your service manager to run nodectl run --config %s", words.ShellQuote(s.configPath))
	return nil
}

// waitForStartup waits until the node has finished starting, and returns its status. The node may still be sealed.
func (s *setup) waitForStartup(ctx context.Context) (status api.Status, err error) {
	waitErr := s.pollUntil(ctx, func() bool {
		status, err = s.socket.ClusterStatus(ctx)
		return err != nil || status.Node.Cause != api.CauseStarting
	})
	return status, cmp.Or(err, waitErr)
}

// unseal unseals the node, checks that it runs with the configured settings, and returns its status.
//
// A node is sealed until it has the seal secret, which encrypts its secrets on disk. If the --seal-copy directory has
// a backup copy of that secret, the copy is sent to the node. A sealed node unseals with it, and an unsealed node
// verifies it against the secret that it already has.
func (s *setup) unseal(ctx context.Context) (api.Status, error) {
	status, err := s.waitForStartup(ctx)
	if err != nil {
		return status, err
	}
	if n := status.Node; n.Name != s.cfg.Name || n.Address != cmp.Or(s.cfg.Advertise, s.cfg.Listen) {
		return status, cli.WithHint("if you have changed the node's configuration, restart the node",
			fmt.Errorf("a node with a different name or address is already running here: %s at %s", n.Name, n.Address))
	}

	if path := s.sealCopyPath(); !cli.IsMissingOrEmpty(path) {
		// A new node has no encrypted data against which to verify a secret. Two nodes must not share a secret, so
		// check first that node setup wrote this copy on this machine.
		if !s.hasSealedData() { // a new node would accept any secret
			copied, err := readSeal(ctx, path)
			if err != nil {
				return status, err
			}
			defer copied.Wipe()
			if err := s.checkOwnCopy(copied); err != nil {
				return status, err
			}
		}
		s.changed = s.changed || status.Node.State == api.StateSealed
		if _, err := sealcmd.CheckCopy(ctx, s.app, "file:"+path); err != nil {
			return status, err
		}
		os.Remove(s.sealRecordPath()) // the hash by which checkOwnCopy recognises the copy is no longer needed
		s.app.Infof("verified %s, the copy of the seal secret: store it away from this machine, "+
			"and separately from other nodes' copies", path)
	}

	if status, err = s.requireUnsealed(ctx); err != nil {
		return status, err
	}
	// This check comes last, because it depends on membership, which a sealed node cannot report.
	return status, s.checkRunningSettings(status)
}

// prepare authorises a node that is not a member to accept the operators' plan, and checks that it can join.
func (s *setup) prepare(ctx context.Context, d api.DeviceDetails) error {
	// checkHardware inspects the device without a PIN, but some PKCS #11 tokens reveal their DKEK only after a login.
	if err := s.checkUnused(d.Serial, holdsDKEK(d), 0 /* objects */); err != nil {
		return err
	}

	if _, err := s.socket.SetupPrepare(ctx, s.request); err != nil {
		return err
	}
	if err := s.enterSOPIN(ctx, d); err != nil {
		return err
	}
	state, err := s.socket.SetupCheck(ctx, api.SetupCheckRequest{})
	if err != nil {
		return err
	}
	if len(state.Problems) > 0 {
		return cli.WithHint("fix the problem (nodectl device doctor checks the device), and run this command again",
			fmt.Errorf("node %s cannot join a cluster: %s", s.cfg.Name, strings.Join(state.Problems, "; ")))
	}
	// With --adopt, the cluster takes over the card's existing keys. Warn of those that it cannot adopt.
	for _, o := range cmp.Or(state.Card, &api.CardInventory{}).Objects {
		if o.Obstacle != "" {
			s.app.Infof("warning: the cluster cannot adopt %q in slot %d: %s", o.Label, o.Slot, o.Obstacle)
		}
	}
	s.printNextSteps()
	return nil
}

func holdsDKEK(d api.DeviceDetails) bool { return d.KCV != "" || d.State == string(hsm.Ready) }

// enterSOPIN sends the node the security officer's PIN, if it needs one to initialise a device that has no DKEK yet.
func (s *setup) enterSOPIN(ctx context.Context, d api.DeviceDetails) error {
	needed := s.needsSOPIN()
	if s.embedded { // the host program configures the device, so only the node knows whether it needs an SO-PIN
		state, err := s.socket.SetupCheck(ctx, api.SetupCheckRequest{})
		if err != nil {
			return err
		}
		// An SO-PIN that was already entered may have been wrong, so it is requested again.
		needed = state.SOState == api.SOPINMissing || state.SOState == api.SOPINEntered
	}
	if !needed || d.KCV != "" {
		return nil
	}
	return s.app.SendSecrets(ctx, api.SecretSOPIN, &api.Health{},
		cli.SecretInput{Name: "SO-PIN", Source: s.soPINSource})
}

func (s *setup) printNextSteps() {
	if s.cfg.SealSource == "prompt" {
		s.app.Infof("warning: the seal secret is not stored in a TPM, so you must enter it each time the node starts: "+
			"nodectl --addr %s seal enter", words.ShellQuote(s.app.Addr))
	} else if config, err := daemon.NodeConfig(&s.cfg, nil); !s.embedded && err == nil && config.SealWeakness != "" {
		s.app.Infof("warning: the seal secret is badly protected: %s; see docs/tasks/seal-secret.md",
			describe.Weakness(config.SealWeakness))
	}
	s.app.Infof("node %s is waiting to join a cluster, which %d of these operators must approve:",
		s.cfg.Name, s.request.Approvals)
	for _, o := range s.request.Operators {
		s.app.Infof("  %s %s", o.Name, o.Fingerprint)
	}
	if s.request.Cluster != "" {
		s.app.Infof("one operator must run nodectl cluster change --add CODE, or nodectl node replace NODE --with CODE")
	}
	s.app.Infof("send this node code directly to each operator:")
}

// nodeCode builds the node code, the public description by which operators add this node to a plan. An embedded node
// is queried for its API address, which is stored in s.cfg.
func (s *setup) nodeCode(ctx context.Context, n api.NodeStatus, device api.DeviceDetails) (nodecode.Code, error) {
	if s.embedded {
		state, err := s.socket.SetupCheck(ctx, api.SetupCheckRequest{})
		if err != nil {
			return nodecode.Code{}, err
		} else if state.APIAddress != n.Address {
			s.cfg.APIListen = state.APIAddress
		}
	}

	c := nodecode.Code{Name: n.Name, Address: n.Address, DeviceKind: device.Kind, DeviceSerial: device.Serial}
	// If the API listens on all interfaces, advertise it at the host of the node's main address.
	if host, port, err := net.SplitHostPort(s.cfg.APIListen); err == nil {
		if host == "" || net.ParseIP(host).IsUnspecified() {
			host, _, _ = net.SplitHostPort(n.Address)
		}
		c.APIAddress = net.JoinHostPort(host, port)
	}
	id, errID := hex.DecodeString(n.ID)
	key, errKey := hex.DecodeString(n.Fingerprint)
	copy(c.ID[:], id)
	copy(c.Fingerprint[:], key)
	return c, errors.Join(errID, errKey)
}
