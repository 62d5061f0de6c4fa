package agentcmd

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/coreos/go-systemd/v22/activation"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/system/machine"
	"github.com/keycustodian/keycustodian/internal/system/unixsocket"
	"github.com/keycustodian/keycustodian/internal/text/words"
)

// agentSockets holds the agent's listeners, which it either opened itself or inherited from systemd.
type agentSockets struct {
	list      []agentSocket
	tcpAddr   string // the address for Vault clients that cannot use a Unix socket, or empty
	tokenFile string // the file with the token for tcpAddr
	tempDir   string // a directory that close removes, or empty
}

// An agentSocket is a listener for one of the protocols through which the agent offers keys to local programs.
type agentSocket struct {
	protocol
	net.Listener
	path  string // empty on TCP
	token string // required in each TCP request; empty for a Unix socket, whose mode controls access
}

func (s *agentSockets) close() {
	for _, socket := range s.list {
		socket.Close()
	}
	if s.tempDir != "" {
		os.RemoveAll(s.tempDir)
	}
}

// tcpVariables returns the variables that direct a command's Vault client to the --listen port, or nil without that
// flag. They contain the token, so they must not be printed.
func (s *agentSockets) tcpVariables() []variable {
	for _, socket := range s.list {
		if socket.path == "" {
			return vaultVariables("http://"+s.tcpAddr, socket.token)
		}
	}
	return nil
}

// openSockets uses the sockets passed by systemd, or else opens one for each enabled protocol. It also opens the
// --listen port.
//
// forCommand is set if the agent serves a command that it runs as a child process. Unless --dir is set, new sockets
// then go in a temporary directory, so that they do not conflict with a running agent.
func openSockets(a *cli.App, o agentOptions, forCommand bool) (s *agentSockets, err error) {
	s = &agentSockets{}
	defer func() {
		if err != nil {
			s.close()
		}
	}()

	if s.list, err = systemdSockets(); err != nil {
		return s, err
	}
	fromSystemd := len(s.list) > 0 && s.list[0].path != ""
	// The kms protocol serves Kubernetes' kube-apiserver with one key, which --kms-key must name.
	hasKMSSocket := slices.ContainsFunc(s.list, func(socket agentSocket) bool { return socket.name == "kms" })
	if hasKMSSocket && o.allows("kms") && o.kmsKey == "" {
		return s, usage.Errorf("systemd passed a kms socket, which requires --kms-key")
	}
	if o.listen != "" {
		if err := listenTCP(a, s, o); err != nil {
			return s, err
		}
	}
	if fromSystemd {
		if name := o.missingProtocol(s.list); name != "" {
			return s, cli.WithHint("add a ListenStream= line for that protocol to the socket unit",
				usage.Errorf("--protocols includes %s, but systemd passed no socket for it", name))
		}
		return s, nil
	}

	dir := o.dir
	if forCommand && dir == "" {
		dir, err = os.MkdirTemp("", "keycustodian-")
		s.tempDir = dir
	} else {
		dir, err = resolveSocketDir(a, dir)
	}
	if err != nil {
		return s, err
	}
	if o.dir == "" { // a new user may have no cache directory yet
		if err := os.MkdirAll(filepath.Dir(dir), 0o700); err != nil {
			return s, cli.WithHint("choose a directory for the sockets with --dir", err)
		}
	}
	return s, s.open(a, dir, o)
}

// open prepares dir, and listens on a Unix socket in it for each enabled protocol.
func (s *agentSockets) open(a *cli.App, dir string, o agentOptions) error {
	group, err := groupID(o.group)
	if err != nil {
		return err
	}
	if dir == s.tempDir {
		err = grantGroupAccess(dir, group)
	} else {
		err = ensureSocketDir(dir, group)
	}
	if err != nil {
		return err
	}
	if blocked := findInaccessible(dir, group); group != noGroup && blocked != "" {
		a.Infof("warning: group %s has no permission to enter %s, so it cannot reach the sockets: "+
			"choose another directory with --dir",
			o.group, blocked)
	}

	for _, p := range protocols {
		if !o.allows(p.name) || (p.name == "kms" && o.kmsKey == "") {
			continue
		}
		path := filepath.Join(dir, p.name)
		listener, err := listenUnix(path, group)
		if err != nil {
			return cli.WithHint("if an agent is already running there, use it: nodectl agent --env --dir "+
				words.ShellQuote(dir)+"; otherwise, choose another directory with --dir",
				fmt.Errorf("socket %s: %w", path, err))
		}
		s.list = append(s.list, agentSocket{protocol: p, Listener: listener, path: path})
	}
	return nil
}

// listenTCP opens a loopback port for Vault clients. Any local user can connect to it, so requests must carry a token.
// The token is generated on first use, and stored in a file that only the current user can read.
func listenTCP(a *cli.App, s *agentSockets, o agentOptions) error {
	host, _, err := net.SplitHostPort(o.listen)
	if err != nil || !machine.IsLoopback(host) {
		return usage.Errorf(
			"--listen %.200q: must be a loopback address such as 127.0.0.1:8200, because requests are not encrypted",
			o.listen)
	}

	dir, err := ensureStateDir(a, o.state)
	if err != nil {
		return err
	}
	s.tokenFile = filepath.Join(dir, "vault-token")
	token, err := os.ReadFile(s.tokenFile)
	if errors.Is(err, fs.ErrNotExist) || (err == nil && len(strings.TrimSpace(string(token))) == 0) {
		token = []byte(rand.Text())
		err = secret.WriteFile(s.tokenFile, token)
	}
	if err != nil {
		return err
	}

	listener, err := net.Listen("tcp", o.listen)
	if err != nil {
		return cli.WithHint("choose another port with --listen", err)
	}
	vault, _ := lookupProtocol("vault")
	s.tcpAddr = listener.Addr().String()
	s.list = append(s.list, agentSocket{protocol: vault, Listener: listener, token: strings.TrimSpace(string(token))})
	return nil
}

// resolveSocketDir returns the directory for the sockets. dir is the value of --dir. Shells that su, sudo or a
// container started have no $XDG_RUNTIME_DIR, so it falls back to the user's cache directory, as GLib does.
func resolveSocketDir(a *cli.App, dir string) (string, error) {
	homeSubdir := ".cache"
	// A service that systemd has started without its sockets must fail, because no program would find it in its home.
	if a.Getenv("SYSTEMD_EXEC_PID") == strconv.Itoa(os.Getpid()) {
		homeSubdir = ""
	}
	return resolveDir(a, dir, "RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR", homeSubdir, "--dir")
}

// ensureStateDir returns the directory for persistent state, and creates it if necessary. dir is the value of --state.
func ensureStateDir(a *cli.App, dir string) (string, error) {
	path, err := resolveStateDir(a, dir)
	if err != nil {
		return "", err
	}
	return path, os.MkdirAll(path, 0o700)
}

func resolveStateDir(a *cli.App, dir string) (string, error) {
	return resolveDir(a, dir, "STATE_DIRECTORY", "XDG_STATE_HOME", ".local/state", "--state")
}

// resolveDir returns the first of these that is set: flagValue, the first directory in $systemdVar,
// $xdgVar/keycustodian, and $HOME/homeSubdir/keycustodian. An empty homeSubdir disables the last of these.
// If none is set, the error instructs the user to specify flag.
func resolveDir(a *cli.App, flagValue, systemdVar, xdgVar, homeSubdir, flag string) (string, error) {
	if flagValue != "" {
		return filepath.Abs(flagValue)
	}
	if dirs := a.Getenv(systemdVar); dirs != "" {
		first, _, _ := strings.Cut(dirs, ":")
		return first, nil
	}
	if dir := a.Getenv(xdgVar); dir != "" {
		return filepath.Join(dir, "keycustodian"), nil
	}
	if home := a.Getenv("HOME"); home != "" && homeSubdir != "" {
		return filepath.Join(home, homeSubdir, "keycustodian"), nil
	}
	return "", usage.Errorf("there is no default directory because $%s is not set: specify one with %s",
		xdgVar, flag)
}

// noGroup is used in place of a group ID when only the owner has access.
const noGroup = -1

func groupID(name string) (int, error) {
	if name == "" {
		return noGroup, nil
	}
	group, err := user.LookupGroup(name)
	if err != nil {
		return 0, &usage.Error{Cause: err}
	}
	return strconv.Atoi(group.Gid)
}

// ensureSocketDir creates the socket directory. An existing directory must be writable only by its owner and, if a
// group is specified, searchable by users other than the owner.
func ensureSocketDir(path string, group int) error {
	err := os.Mkdir(path, 0o700)
	if err == nil {
		return grantGroupAccess(path, group)
	}
	if !errors.Is(err, fs.ErrExist) {
		return err
	}
	info, err := os.Stat(path)
	switch {
	case err != nil:
		return err
	case !info.IsDir():
		return usage.Errorf("--dir %s: must be a directory", path)
	case info.Mode().Perm()&0o022 != 0: // writable by the group or by others
		return cli.WithHint("run chmod go-w "+words.ShellQuote(path)+", or choose another directory with --dir",
			fmt.Errorf("%s: the socket directory must be writable only by its owner", path))
	case group != noGroup && info.Mode().Perm()&(groupExecute|otherExecute) == 0:
		return cli.WithHint(
			"chgrp the directory to that group and run chmod g+x "+words.ShellQuote(path)+
				"; alternatively, choose another directory with --dir",
			fmt.Errorf("%s: the group specified by --group has no permission to enter this directory", path))
	}
	return nil
}

// grantGroupAccess lets group list and enter a private directory. It does nothing for noGroup.
func grantGroupAccess(path string, group int) error {
	if group == noGroup {
		return nil
	}
	return setGroupAndMode(path, group, 0o750)
}

// setGroupAndMode changes the group and the mode of path, but not its owner. It always attempts both changes.
func setGroupAndMode(path string, group int, mode os.FileMode) error {
	chownErr := os.Chown(path, -1, group)
	chmodErr := os.Chmod(path, mode)
	return errors.Join(chownErr, chmodErr)
}

// listenUnix listens on a Unix socket to which only the current user and the members of group can connect.
func listenUnix(path string, group int) (net.Listener, error) {
	listener, err := unixsocket.Listen(path, 0o600)
	if err != nil {
		return nil, err
	}
	if group != noGroup {
		if err := setGroupAndMode(path, group, 0o660); err != nil {
			closeErr := listener.Close()
			return nil, errors.Join(err, closeErr)
		}
	}
	return listener, nil
}

// systemdSockets returns the sockets passed by systemd's socket activation, if any. The file name of each must be the
// name of a protocol. The caller must close the returned sockets, even after an error.
func systemdSockets() (list []agentSocket, err error) {
	for i, file := range activation.Files(true /* unsetEnv */) {
		listener, err := net.FileListener(file)
		file.Close()
		if err != nil {
			return list, fmt.Errorf("cannot use socket %d passed by systemd: %w; "+
				"check the ListenStream= lines of the socket unit", i+1, err)
		}
		path := listener.Addr().String()
		p, known := lookupProtocol(filepath.Base(path))
		if !known {
			listener.Close()
			return list, cli.WithHint("end each ListenStream= path with /pkcs11, /vault, /ssh or /kms",
				fmt.Errorf("systemd passed the socket %s, which is not named after a supported protocol", path))
		}
		list = append(list, agentSocket{protocol: p, Listener: listener, path: path})
	}
	return list, nil
}
