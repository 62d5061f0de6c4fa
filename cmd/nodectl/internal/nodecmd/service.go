package nodecmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// The names and paths of an installed node: see docs/examples/keycustodian.service.
const (
	serviceName    = settings.ServiceName
	serviceConfig  = settings.ServiceConfig
	serviceSocket  = "/run/keycustodian/socket"
	serviceBackups = "/var/backups/keycustodian"
	serviceLogs    = "/var/log/keycustodian"
	// serviceDropIn sorts before the file that systemctl edit creates, so the administrator's settings override it.
	serviceDropIn = "/etc/systemd/system/keycustodian.service.d/10-setup.conf"
)

// A service describes how, and as which user, the node runs on this machine.
type service struct {
	systemd     bool                // the node is started through the packaged systemd unit
	user        *syscall.Credential // nil if the node runs as the current user
	createdDirs []string            // the directories created by createDir, in order
}

// findService determines how the node will run. The systemd unit and the service account apply only to the default
// configuration path, and switching to that account requires root. startCommand is the value of --start-command: a
// shell command that, if set, starts the node instead of the systemd unit.
func findService(configPath, startCommand string) (s service, err error) {
	if configPath != serviceConfig {
		return s, nil
	}
	_, err = os.Stat("/run/systemd/system") // exists only if the machine was booted with systemd
	s.systemd = err == nil && startCommand == ""

	// Without a credential, the node runs as the current user. Under systemd, checkInstalled rejects that.
	s.user, err = settings.ServiceCredential()
	return s, err
}

// checkInstalled checks that a node that is to run under systemd has its unit and user, and that the caller is root.
func (s *service) checkInstalled(ctx context.Context) error {
	if s.systemd && (s.user == nil || systemctl(ctx, "cat", serviceName) != nil) {
		return cli.WithHint("install the package (docs/getting-started/install.md), and run this as root",
			errors.New("setting up the service requires root; it also requires the systemd unit and the user named "+
				serviceName))
	}
	return nil
}

// createDir creates dir and any missing parents, and leaves existing directories unchanged. If ownedByNode is set, dir
// is private to the node's user. Otherwise it has mode 0755, as the parents do.
func (s *service) createDir(dir string, ownedByNode bool) error {
	dir = filepath.Clean(dir)
	if _, err := os.Stat(dir); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	if err := s.createDir(filepath.Dir(dir), false /* ownedByNode */); err != nil {
		return err
	}

	// Rename the directory into place last, so that a crash cannot leave dir with the wrong owner or mode.
	unfinished := dir + ".unfinished"
	if err := s.mkdirWithOwner(unfinished, ownedByNode); err != nil {
		return cli.WithHint("run this command as root, or specify writable locations with --config and --dir",
			fmt.Errorf("cannot create directory %s: %w", dir, errors.Unwrap(err)))
	}
	s.createdDirs = append(s.createdDirs, dir)
	return errors.Join(os.Rename(unfinished, dir), atomicfile.SyncDir(filepath.Dir(dir)))
}

func (s *service) mkdirWithOwner(dir string, ownedByNode bool) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	if ownedByNode {
		return s.chownToNode(dir)
	}
	return os.Chmod(dir, 0o755)
}

// removeCreatedDirs removes the directories that createDir created, if they are still empty.
func (s *service) removeCreatedDirs() {
	for _, dir := range slices.Backward(s.createdDirs) {
		os.Remove(dir)
	}
}

// chownToNode makes the node's user the owner of a file.
func (s *service) chownToNode(path string) error {
	if s.user == nil {
		return nil
	}
	return os.Lchown(path, int(s.user.Uid), -1)
}

// canRead reports whether the node's user can read path. It assumes so if the node runs as the current user.
func (s *service) canRead(path string) bool {
	return s.user == nil || s.command(context.Background(), "test", "-r", path).Run() == nil
}

// command returns a command that runs as the node's user, without a controlling terminal.
func (s *service) command(ctx context.Context, program string, args ...string) *exec.Cmd {
	c := exec.CommandContext(ctx, program, args...)
	c.Dir, c.SysProcAttr = "/", &syscall.SysProcAttr{Credential: s.user, Setsid: true}
	return c
}

func (s *service) nodectlCommand(ctx context.Context, args ...string) (*exec.Cmd, error) {
	self, err := os.Executable()
	return s.command(ctx, self, args...), err
}

func systemctl(ctx context.Context, args ...string) error {
	_, err := commandOutput(exec.CommandContext(ctx, "systemctl", args...))
	return err
}

// commandOutput runs c and returns its stdout. If c exits with a failure, the error includes its stderr.
func commandOutput(c *exec.Cmd) ([]byte, error) {
	out, err := c.Output()
	var exit *exec.ExitError
	if errors.As(err, &exit) {
		err = fmt.Errorf("%s: %v: %s", strings.Join(c.Args, " "), err, strings.TrimSpace(string(exit.Stderr)))
	}
	return out, err
}
