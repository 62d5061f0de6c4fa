package nodetest

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/hashicorp/raft"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/hsmtest"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
)

// The PINs of every device under test.
const (
	PIN   = "648219350715284" // long enough to search for it in a file
	SOPIN = "3537363231383830"
)

// Member is one node under test. Its data and its device remain after Close and Crash,
// for the next Start.
type Member struct {
	*node.Node // nil while it is not running
	Name       string
	Host       string // in Cluster.Network
	Seal       *hsm.Secret
	// Device can fail on purpose: a test sets its faults.
	Device *hsmtest.Faulty
	// Config is the configuration with which Start opens the node. A test may change
	// it before a Start.
	Config node.Config
	// Embedder is the program that embeds the member, with Options.Hosted; otherwise nil.
	Embedder *Host
	// BeforeLog, if set, is called at each start when the node is open and the log of its
	// Embedder has not started yet.
	BeforeLog func(*node.Node)
	cluster   *Cluster
	opener    Opener // nil: a software device
}

// Opener opens a device at each start of its member. Closing the device must keep its
// keys, like a card that stays in its reader. Its PINs are PIN and SOPIN.
type Opener func(context.Context) (hsm.Device, error)

// NewMember prepares a member with an empty data folder and a blank device. It does not
// start the member.
func (c *Cluster) NewMember() *Member {
	i := len(c.Members)
	m := &Member{Name: fmt.Sprintf("node-%d", i), Host: fmt.Sprintf("127.0.0.%d", i+1), cluster: c, Seal: secret.Random(secret.KeySize)}
	m.Config = node.Config{
		Name: m.Name, Listen: m.Host + ":7400",
		Network: c.Network.Host(m.Host), Seal: secret.StaticSource(m.Seal),
	}
	if c.options.Logger != nil {
		m.Config.Logger = c.options.Logger.With("member", m.Name)
	}
	if c.options.Now != nil {
		m.Config.Now = func() time.Time { return c.options.Now(i) }
	}
	if c.options.Dir == "" {
		m.Config.Memory = &node.Memory{}
	} else {
		m.Config.Dir = filepath.Join(c.options.Dir, m.Name)
	}
	if c.options.Hosted {
		m.Embedder = newHost(m.Name, m.Host, m.Config.Network)
	}
	if c.options.Transit {
		m.configureTransit()
	}
	m.NewDevice()
	if c.options.Plug != nil {
		m.Plug(c.options.Plug(i))
	}
	if c.options.Configure != nil {
		c.options.Configure(m)
	}
	c.Members = append(c.Members, m)
	return m
}

// NewDevice replaces the device by a blank software device, as after the old one died.
// The member must not be running.
func (m *Member) NewDevice() {
	m.opener = nil
	if m.cluster.options.Dir == "" {
		m.plug(unplugged{soft.NewMemory(soft.Options{Slots: m.cluster.options.Slots})})
	} else if err := os.Remove(m.DeviceFile()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		m.cluster.T.Fatal(err)
	}
}

// Plug replaces the device by one of another kind; nil changes nothing. The member
// must not be running.
func (m *Member) Plug(opener Opener) {
	if opener != nil {
		m.opener = opener
	}
}

// DeviceFile returns the path of the device's file in a cluster with Options.Dir.
func (m *Member) DeviceFile() string { return m.Config.Dir + "-device" }

func (m *Member) plug(device hsm.Device) {
	m.Device = hsmtest.Fault(device)
	m.Config.Device = hsm.Token{Device: m.Device, PIN: pin(PIN), SOPIN: pin(SOPIN)}
}

// unplugged is a device that stays usable after its node has closed it.
type unplugged struct{ *soft.Device }

func (unplugged) Close() error { return nil }

func pin(text string) hsm.Source {
	return func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret([]byte(text)), nil }
}

// Start opens the node.
func (m *Member) Start() {
	m.cluster.T.Helper()
	m.cluster.Network.Resume(m.Host)
	open := m.opener
	if open == nil && m.cluster.options.Dir != "" {
		open = func(context.Context) (hsm.Device, error) {
			return soft.Open(soft.Options{Path: m.DeviceFile(), Seal: m.Seal, Slots: m.cluster.options.Slots})
		}
	}
	if open != nil {
		device, err := open(m.cluster.T.Context())
		if err != nil {
			m.cluster.T.Fatalf("%s: device: %v", m.Name, err)
		}
		m.plug(device)
	}
	if m.Embedder != nil {
		m.Embedder.Replica, m.Embedder.count = node.NewReplica(), 0
		m.Config.Replica = m.Embedder.Replica
		if m.BeforeLog == nil {
			m.startHost()
		}
	}
	opened, err := node.Open(m.cluster.T.Context(), m.Config)
	if err != nil {
		m.cluster.T.Fatalf("%s: %v", m.Name, err)
	}
	m.Node = opened
	if m.Embedder != nil && m.BeforeLog != nil {
		m.BeforeLog(opened)
		m.startHost()
	}
}

func (m *Member) startHost() {
	m.cluster.T.Helper()
	if err := m.Embedder.start(); err != nil {
		m.cluster.T.Fatalf("%s: host: %v", m.Name, err)
	}
}

// Init is Node.Init. With Options.Hosted it first makes the member's host the first of
// its group, and waits until it leads.
func (m *Member) Init(ctx context.Context, options node.InitOptions) (dkek.ClusterID, error) {
	if m.Embedder != nil {
		err := m.Embedder.bootstrap()
		if err != nil && !errors.Is(err, raft.ErrCantBootstrap) {
			return dkek.ClusterID{}, err
		}
		for err == nil && m.Embedder.State() != raft.Leader {
			time.Sleep(time.Millisecond)
		}
	}
	return m.Node.Init(ctx, options)
}

// Join is Node.Join. With Options.Hosted the group of hosts first adds the member's host,
// and makes it a voter after the custodian has joined.
func (m *Member) Join(ctx context.Context, token *api.JoinToken) error {
	if m.Embedder == nil {
		return m.Node.Join(ctx, token)
	}
	if err := m.cluster.hostAdds(m, (*raft.Raft).AddNonvoter); err != nil {
		return err
	}
	if err := m.Node.Join(ctx, token); err != nil {
		return err
	}
	return m.cluster.hostAdds(m, (*raft.Raft).AddVoter)
}

// hostAdds makes the leader of the hosts' group add a member's host.
func (c *Cluster) hostAdds(m *Member, add func(*raft.Raft, raft.ServerID, raft.ServerAddress, uint64, time.Duration) raft.IndexFuture) error {
	for _, other := range c.Members {
		if other.Node != nil && other.Embedder.State() == raft.Leader {
			return add(other.Embedder.Raft, raft.ServerID(m.Name), raft.ServerAddress(m.Embedder.addr), 0, 5*time.Second).Error()
		}
	}
	return node.ErrNoLeader
}

// Close ends the node in order.
func (m *Member) Close() {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	if err := m.Node.Close(ctx); err != nil {
		m.cluster.T.Logf("%s: close: %v", m.Name, err)
	}
	m.Node = nil
	if m.Embedder != nil {
		if err := m.Embedder.stop(); err != nil {
			m.cluster.T.Logf("%s: host: %v", m.Name, err)
		}
	}
}

// Crash ends the node without any message to the others: it first cuts the connections,
// so that nobody receives what the node does while it closes.
func (m *Member) Crash() {
	m.cluster.Network.Crash(m.Host)
	m.Close()
}

// CrashAll ends these members at the same moment, like a power cut: none of them learns
// that another one has ended. Without arguments it ends all running members.
func (c *Cluster) CrashAll(members ...*Member) {
	if len(members) == 0 {
		members = c.Members
	}
	for _, m := range members {
		c.Network.Unplug(m.Host)
	}
	for _, m := range members {
		if m.Node != nil {
			m.Close()
		}
	}
	for _, m := range members {
		c.Network.Plug(m.Host)
	}
}

// Restart is Crash and Start.
func (m *Member) Restart() {
	m.cluster.T.Helper()
	m.Crash()
	m.Start()
}
