package devcmd

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/client"
	"github.com/keycustodian/keycustodian/node/cluster/nodecode"
)

const (
	// startTimeout limits each wait for a node to become ready.
	startTimeout = 3 * time.Minute
	// PollInterval is the pause between two checks while a command waits for a node.
	PollInterval = 50 * time.Millisecond
	// maxSocketPath is the maximum length of a Unix socket's path. The system's limit is a little higher.
	maxSocketPath = 100
)

// devNode is one node of a development cluster and its process.
type devNode struct {
	number              int
	name, dir           string
	configPath, pidPath string
	sealPath            string // the file with the node's seal secret
	listen, socket      string
	code                nodecode.Code // the node code, once the node is prepared to join
	infof               func(format string, args ...any)
	oldRoot             string            // the cluster's directory before it was moved, or ""
	settings            map[string]string // content of config.yaml, with paths for the current directory

	command *exec.Cmd
	exited  chan struct{} // closed when the process exits; nil if this process has not started the node
	exitErr error         // result of command.Wait; valid after exited is closed
}

// prepare loads the node's configuration, and adjusts its paths if the cluster's directory has been moved.
// If there is no configuration, it passes its arguments to create.
func (n *devNode) prepare(port int, createDevice func() (deviceURIs, error)) error {
	n.configPath, n.pidPath = filepath.Join(n.dir, "config.yaml"), filepath.Join(n.dir, "pid")
	content, err := os.ReadFile(n.configPath)
	if errors.Is(err, fs.ErrNotExist) {
		return n.create(port, createDevice)
	}
	if err != nil {
		return err
	}
	values, err := new(settings.Config).Parse(content)
	if err != nil {
		return fmt.Errorf("%s: %w", n.configPath, err)
	}
	n.settings = values
	if err := n.relocate(filepath.Dir(n.dir), values); err != nil {
		return err
	}
	n.listen, n.socket = values["listen"], values["socket"]
	if n.listen == "" || n.socket == "" {
		return cli.WithHint("restore the listen and socket settings, or delete the cluster's directory and start again",
			fmt.Errorf("%s is missing the listen or socket setting", n.configPath))
	}
	return nil
}

// create sets up a new node's directory, device and configuration, and the seal secret file if it is missing.
// The seal secret is the key under which the node encrypts its secrets on disk.
func (n *devNode) create(port int, createDevice func() (deviceURIs, error)) error {
	if err := os.MkdirAll(n.dir, 0o700); err != nil {
		return err
	}
	if _, err := os.Stat(n.sealPath); errors.Is(err, fs.ErrNotExist) {
		if err := GenerateSealFile(n.sealPath); err != nil {
			return err
		}
	}
	n.listen = net.JoinHostPort("127.0.0.1", strconv.Itoa(port))
	var err error
	if n.socket, err = n.newSocket(); err != nil {
		return err
	}
	uris, err := createDevice()
	if err != nil {
		return err
	}
	n.settings = map[string]string{
		"name": n.name, "dir": filepath.Join(n.dir, "data"), "listen": n.listen, "socket": n.socket,
		"pid-file": n.pidPath, "device": uris.device, "seal-source": "file:" + n.sealPath,
	}
	if uris.scratch != "" {
		n.settings["scratch"] = uris.scratch
	}
	return n.writeSettings()
}

func (n *devNode) writeSettings() error {
	content, err := yaml.Marshal(n.settings)
	if err != nil {
		return err
	}
	return secret.WriteFile(n.configPath, content)
}

// newSocket returns a path for the node's socket. The path is in the node's directory or, if that
// would be too long, in a new temporary directory.
func (n *devNode) newSocket() (string, error) {
	socket := filepath.Join(n.dir, "socket")
	if len(socket) <= maxSocketPath {
		return socket, nil
	}
	short, err := os.MkdirTemp("", "custodian-")
	return filepath.Join(short, "socket"), err
}

// softDevice returns the URI of a software device in the node's directory. The URI names no secret, so the
// device file is sealed under the node's seal secret, and "nodectl device reseal" covers it.
func (n *devNode) softDevice() (deviceURIs, error) {
	return deviceURIs{device: "soft:" + (&url.URL{Path: filepath.Join(n.dir, "device")}).EscapedPath()}, nil
}

// GenerateSealFile writes a new random seal secret to a file.
func GenerateSealFile(path string) error {
	seal := secret.Random(secret.KeySize)
	defer seal.Wipe()
	var err error
	seal.With(func(p []byte) {
		text := fmt.Appendf(nil, "%x\n", p)
		defer secret.Wipe(text)
		err = secret.WriteFile(path, text)
	})
	return err
}

// Nodes listen on ports in the range [firstPort, lastPort). The system assigns higher ports to
// outgoing connections, one of which could occupy a node's port while the node restarts.
const firstPort, lastPort = 10000, 32750

// FreePorts returns count loopback ports that are currently unused. It listens on each until it has
// found them all, so that no port is returned twice.
func FreePorts(count int) ([]int, error) {
	var ports []int
	for tries := 0; len(ports) < count; tries++ {
		port := firstPort + rand.IntN(lastPort-firstPort)
		listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", port))
		if err != nil && tries > 100*count {
			return nil, err
		}
		if err != nil {
			continue
		}
		defer listener.Close()
		ports = append(ports, port)
	}
	return ports, nil
}

// start starts the node's process, unless the node is already running. The child has its own process
// group, so an interrupt at the terminal reaches only this process, which then shuts the node down
// cleanly. On Linux, the node also exits if this process is killed.
func (n *devNode) start(ctx context.Context, program string) error {
	if n.isRunning(ctx) {
		n.infof("%s is already running", n.name)
		return nil
	}
	// The socket may be in a temporary directory that has since been removed.
	if err := os.MkdirAll(filepath.Dir(n.socket), 0o700); err != nil {
		return err
	}
	log, err := os.OpenFile(filepath.Join(n.dir, "log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	n.command = exec.Command(program, "run", "--config", n.configPath)
	n.command.Stdout, n.command.Stderr = log, log
	n.command.Dir = n.dir
	// The node must take its settings from its configuration file alone.
	n.command.Env = slices.DeleteFunc(os.Environ(), func(v string) bool {
		return strings.HasPrefix(v, "KEYCUSTODIAN_") || strings.HasPrefix(v, "NOTIFY_SOCKET=")
	})
	n.command.SysProcAttr = ChildAttributes()
	if err := n.command.Start(); err != nil {
		return fmt.Errorf("start %s: %w", n.name, err)
	}
	n.exited = make(chan struct{})
	go func() {
		n.exitErr = n.command.Wait()
		close(n.exited)
	}()
	return nil
}

// cleanUp removes the PID file of a node that has exited, and its temporary socket directory, if any.
func (n *devNode) cleanUp() {
	if pid, err := os.ReadFile(n.pidPath); err == nil && string(pid) != fmt.Sprintln(n.command.Process.Pid) {
		return // the node was restarted by hand, and the files belong to the new process
	}
	os.Remove(n.pidPath)
	if socketDir := filepath.Dir(n.socket); socketDir != n.dir {
		os.Remove(n.socket)
		os.Remove(socketDir)
	}
}

// isChild reports whether this process started the node. A user can also start a node by hand.
func (n *devNode) isChild() bool { return n.exited != nil }

func (n *devNode) signal(s syscall.Signal) {
	if !n.isChild() {
		return
	}
	select {
	case <-n.exited:
	default:
		n.command.Process.Signal(s) // may fail if the process has just exited
	}
}

// isRunning reports whether the node responds at its Unix socket.
func (n *devNode) isRunning(ctx context.Context) bool {
	_, err := n.health(ctx)
	return err == nil
}

func (n *devNode) health(ctx context.Context) (health api.Health, err error) {
	c, err := client.New(client.Config{Addresses: []string{"unix:" + n.socket}, Timeout: time.Second})
	if err != nil {
		return health, err
	}
	defer c.Close()
	_, err = c.Do(ctx, api.HealthState, nil, &health)
	return health, err
}

// waitForSocket waits until the node responds at its Unix socket and is unsealed.
func (n *devNode) waitForSocket(ctx context.Context) error {
	return n.waitUntil(ctx, "respond", func() (bool, error) {
		health, err := n.health(ctx)
		return err == nil && health.State != api.StateSealed, nil
	})
}

// waitUntil polls condition until it returns true or an error. It fails if ctx is done, the node's
// process exits, or startTimeout passes. what describes the condition in the timeout error.
func (n *devNode) waitUntil(ctx context.Context, what string, condition func() (bool, error)) error {
	deadline := time.Now().Add(startTimeout)
	for {
		met, err := condition()
		if met || err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-n.exited:
			return cli.WithHint("fix the problem in the node's log and retry; none of its stored data is lost",
				fmt.Errorf("%s has exited (%v): %s", n.name, n.exitErr, n.logTail()))
		case <-time.After(PollInterval):
		}
		if time.Now().After(deadline) {
			return cli.WithHint("see the node's log: "+filepath.Join(n.dir, "log"),
				fmt.Errorf("timed out after %s waiting for %s to %s", words.Duration(startTimeout), n.name, what))
		}
	}
}

// logTail returns the last two lines of the node's log, or the reason why it cannot be read.
func (n *devNode) logTail() string {
	content, err := os.ReadFile(filepath.Join(n.dir, "log"))
	if err != nil {
		return err.Error()
	}
	lines := strings.Split(strings.TrimSpace(string(content)), "\n")
	return strings.Join(lines[max(0, len(lines)-2):], "; ")
}
