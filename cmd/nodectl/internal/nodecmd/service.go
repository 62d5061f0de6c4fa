package nodecmd

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/internal/system/atomicfile"
)

// The names and paths of an installed node: see docs/examples/keycustodian.service.
const (
	serviceName    = "keycustodian" // of the unit and of its user
	serviceConfig  = "/etc/keycustodian/config.yaml"
	serviceSocket  = "/run/keycustodian/socket"
	serviceBackups = "/var/backups/keycustodian"
	serviceLogs    = "/var/log/keycustodian"
	// serviceDropIn sorts before the file of systemctl edit, so that the administrator's settings win.
	serviceDropIn = "/etc/systemd/system/keycustodian.service.d/10-setup.conf"
)

// service says how, and as which user, the node runs on this machine.
type service struct {
	systemd     bool
	user        *syscall.Credential // nil for the user of this process
	createdDirs []string            // the folders that this process has made
}

func findService(configPath, startCommand string) (s service, err error) {
	if configPath != serviceConfig {
		return s, nil
	}
	_, err = os.Stat("/run/systemd/system")
	s.systemd = err == nil && startCommand == ""
	account, err := user.Lookup(serviceName)
	if err != nil || os.Geteuid() != 0 {
		return s, nil
	}
	groups, err := account.GroupIds()
	if err != nil {
		return s, err
	}
	var ids []uint32
	for _, text := range append([]string{account.Uid, account.Gid}, groups...) {
		id, err := strconv.ParseUint(text, 10, 32)
		if err != nil {
			return s, err
		}
		ids = append(ids, uint32(id))
	}
	s.user = &syscall.Credential{Uid: ids[0], Gid: ids[1], Groups: ids[2:]}
	return s, nil
}

func (s *service) checkInstalled(ctx context.Context) error {
	if s.systemd && (s.user == nil || systemctl(ctx, "cat", serviceName) != nil) {
		return cli.WithHint("install the package (docs/getting-started/install.md), and run this as root",
			errors.New("the service needs root, and the unit and the user "+serviceName))
	}
	return nil
}

// createDir makes a folder and its parents, and leaves those alone that exist.
func (s *service) createDir(dir string, ownedByNode bool) error {
	dir = filepath.Clean(dir)
	if _, err := os.Stat(dir); !errors.Is(err, os.ErrNotExist) {
		return err
	}
	if err := s.createDir(filepath.Dir(dir), false); err != nil {
		return err
	}
	// It gets its name last, so that a kill leaves no folder with the wrong owner or mode.
	unfinished := dir + ".unfinished"
	err := os.MkdirAll(unfinished, 0o700)
	if err == nil && ownedByNode {
		err = s.chownToNode(unfinished)
	} else if err == nil {
		err = os.Chmod(unfinished, 0o755)
	}
	if err != nil {
		return cli.WithHint("run this as root, or name folders of your own with --config and --dir",
			fmt.Errorf("make %s: %w", dir, errors.Unwrap(err)))
	}
	s.createdDirs = append(s.createdDirs, dir)
	return errors.Join(os.Rename(unfinished, dir), atomicfile.SyncDir(filepath.Dir(dir)))
}

// removeCreatedDirs removes those that createDir has made, if they are still empty.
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

func (s *service) canRead(path string) bool {
	return s.user == nil || s.command(context.Background(), "test", "-r", path).Run() == nil
}

// command returns a command that runs as the node's user, and has no terminal.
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

// commandOutput runs a command. Its error has what the command has printed on stderr.
func commandOutput(c *exec.Cmd) ([]byte, error) {
	out, err := c.Output()
	var exit *exec.ExitError
	if errors.As(err, &exit) {
		err = fmt.Errorf("%s: %v: %s", strings.Join(c.Args, " "), err, strings.TrimSpace(string(exit.Stderr)))
	}
	return out, err
}
