package demo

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
)

const (
	// startTime is how long a node may take to start while its process runs.
	startTime = 3 * time.Minute
	// PollInterval is the pause between two checks while a command waits for a node.
	PollInterval = 50 * time.Millisecond
	// maxSocketPath is the longest path of a socket. The system's limit is a little higher.
	maxSocketPath = 100
)

// devNode is one node of a development cluster and its process.
type devNode struct {
	number                      int
	name, dir                   string
	config, pid, listen, socket string
	say                         func(format string, args ...any)
	former                      string            // folder of the cluster before it was moved here; "" if it was not
	settings                    map[string]string // for this place

	command *exec.Cmd
	done    chan struct{} // closed when the process has ended; nil: another process started the node
	err     error         // how the process ended; valid after done is closed
}

// prepare makes the node's folder, seal secret and configuration, or reads an existing
// configuration.
func (n *devNode) prepare(seal string, port int, insert func() (demoURIs, error)) error {
	n.config, n.pid = filepath.Join(n.dir, "config.yaml"), filepath.Join(n.dir, "pid")
	content, err := os.ReadFile(n.config)
	if errors.Is(err, fs.ErrNotExist) {
		return n.make(seal, port, insert)
	}
	if err != nil {
		return err
	}
	values, err := new(settings.Config).Parse(content)
	if err != nil {
		return fmt.Errorf("%s: %w", n.config, err)
	}
	n.settings = values
	if err := n.move(filepath.Dir(n.dir), values); err != nil {
		return err
	}
	if n.listen, n.socket = values["listen"], values["socket"]; n.listen == "" || n.socket == "" {
		return cli.WithHint("delete the folder and start again, or put listen and socket back", fmt.Errorf("%s lacks listen or socket", n.config))
	}
	return nil
}

func (n *devNode) make(seal string, port int, insert func() (demoURIs, error)) error {
	if err := os.MkdirAll(n.dir, 0o700); err != nil {
		return err
	}
	if _, err := os.Stat(seal); errors.Is(err, fs.ErrNotExist) {
		if err := GenerateSealFile(seal); err != nil {
			return err
		}
	}
	n.listen = net.JoinHostPort("127.0.0.1", strconv.Itoa(port))
	var err error
	if n.socket, err = n.newSocket(); err != nil {
		return err
	}
	uris, err := insert()
	if err != nil {
		return err
	}
	n.settings = map[string]string{
		"name": n.name, "dir": filepath.Join(n.dir, "data"), "listen": n.listen, "socket": n.socket, "pid-file": n.pid,
		"device": uris.device, "seal-source": "file:" + seal,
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
	return secret.WriteFile(n.config, content)
}

// newSocket returns a path for the node's socket: in its folder, or in a new one if that path
// would be too long.
func (n *devNode) newSocket() (string, error) {
	socket := filepath.Join(n.dir, "socket")
	if len(socket) <= maxSocketPath {
		return socket, nil
	}
	short, err := os.MkdirTemp("", "custodian-")
	return filepath.Join(short, "socket"), err
}

// softDevice returns the URI of a device file that is sealed under the node's seal secret, so
// that device reseal covers it.
func (n *devNode) softDevice() (demoURIs, error) {
	return demoURIs{device: "soft:" + (&url.URL{Path: filepath.Join(n.dir, "device")}).EscapedPath()}, nil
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

// Ports for nodes are from firstPort on and below lastPort. The system gives higher ports to
// outgoing connections: one of these could take a node's port while the node restarts.
const firstPort, lastPort = 10000, 32750

// FreePorts finds free ports. It holds all of them until the last is found, so that no port is
// returned twice.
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

// start starts the node's process, unless somebody has already started it with its
// configuration. The process gets a group of its own: an interrupt at the terminal reaches only
// this process, which then ends the node properly. If this process is killed, the node ends by
// itself.
func (n *devNode) start(ctx context.Context, program string) error {
	if n.answers(ctx) {
		n.say("%s runs already", n.name)
		return nil
	}
	if err := os.MkdirAll(filepath.Dir(n.socket), 0o700); err != nil { // a short one is in the folder for temporary files, which may have been cleaned
		return err
	}
	log, err := os.OpenFile(filepath.Join(n.dir, "log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	n.command = exec.Command(program, "run", "--config", n.config)
	n.command.Stdout, n.command.Stderr = log, log
	n.command.Dir = n.dir
	n.command.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { // the node's settings come from its file only
		return strings.HasPrefix(v, "KEYCUSTODIAN_") || strings.HasPrefix(v, "NOTIFY_SOCKET=")
	})
	n.command.SysProcAttr = ChildAttributes()
	if err := n.command.Start(); err != nil {
		return fmt.Errorf("start %s: %w", n.name, err)
	}
	n.done = make(chan struct{})
	go func() {
		n.err = n.command.Wait()
		close(n.done)
	}()
	return nil
}

// tidy removes what an ended node left outside its folder, and its PID file.
func (n *devNode) tidy() {
	os.Remove(n.pid)
	if folder := filepath.Dir(n.socket); folder != n.dir {
		os.Remove(n.socket)
		os.Remove(folder)
	}
}

func (n *devNode) signal(s syscall.Signal) {
	if n.done == nil {
		return
	}
	select {
	case <-n.done:
	default:
		n.command.Process.Signal(s) // the process may have just ended
	}
}

// answers reports whether the node answers at its socket.
func (n *devNode) answers(ctx context.Context) bool {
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

// waitForSocket returns when the node answers and has its seal secret.
func (n *devNode) waitForSocket(ctx context.Context) error {
	return n.until(ctx, "answers", func() (bool, error) {
		health, err := n.health(ctx)
		return err == nil && health.State != api.StateSealed, nil
	})
}

// until polls a condition until it is true, or the node's process ends.
func (n *devNode) until(ctx context.Context, what string, is func() (bool, error)) error {
	limit := time.Now().Add(startTime)
	for {
		good, err := is()
		if good || err != nil {
			return err
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-n.done:
			return cli.WithHint("fix what its log says; nothing that it kept is lost", fmt.Errorf("%s has ended (%v): %s", n.name, n.err, n.lastWords()))
		case <-time.After(PollInterval):
		}
		if time.Now().After(limit) {
			return cli.WithHint("see its log: "+filepath.Join(n.dir, "log"), fmt.Errorf("not within %s: %s %s", words.Duration(startTime), n.name, what))
		}
	}
}

// lastWords returns the last lines of the node's log.
func (n *devNode) lastWords() string {
	content, err := os.ReadFile(filepath.Join(n.dir, "log"))
	if err != nil {
		return err.Error()
	}
	lines := strings.Split(strings.TrimSpace(string(content)), "\n")
	return strings.Join(lines[max(0, len(lines)-2):], "; ")
}
