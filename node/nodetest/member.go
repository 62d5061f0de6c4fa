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

// PIN and SOPIN are the user PIN and the security officer's PIN of every device under test.
const (
	PIN   = "648219350715284" // long enough to search for it in a file
	SOPIN = "3537363231383830"
)

// Member is one node under test. Its data and its device survive Close and Crash, so it can be
// started again. If a restore stops its node, the node is reopened in the background: see [Cluster.Refresh].
type Member struct {
	*node.Node // nil while it is not running
	Name       string
	Host       string // the member's host address in Cluster.Network
	Seal       *hsm.Secret
	// Device wraps the member's device so that a test can inject faults.
	Device *hsmtest.Faulty
	// Config is the configuration with which Start opens the node. A test may change
	// it before a Start.
	Config node.Config
	// Embedder is the host program that embeds the member. It is nil unless Options.Hosted is set.
	Embedder *Host
	// BeforeLog, if set, is called at each start of an embedded member, after the node has been
	// opened and before Embedder starts its Raft log.
	BeforeLog func(*node.Node)
	cluster   *Cluster
	opener    Opener // nil: a software device

	stopReopening func() // nil until the first Start
}

// Opener opens a member's device each time the member starts. The device must retain its keys when
// it is closed, like a card that stays in its reader, and must use [PIN] and [SOPIN].
type Opener func(context.Context) (hsm.Device, error)

// NewMember creates a member with an empty data directory and a blank device, and appends it to
// c.Members. It does not start the member.
func (c *Cluster) NewMember() *Member {
	i := len(c.Members)
	m := &Member{
		Name: fmt.Sprintf("node-%d", i), Host: fmt.Sprintf("127.0.0.%d", i+1),
		cluster: c, Seal: secret.Random(secret.KeySize),
	}
	m.Config = node.Config{
		Name: m.Name, Listen: m.Host + ":7400", MachineID: m.Host,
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

// NewDevice replaces the member's device with a blank software device, as after a hardware failure.
// The member must not be running.
func (m *Member) NewDevice() {
	m.opener = nil
	if m.cluster.options.Dir == "" {
		m.setDevice(nopCloseDevice{soft.NewMemory(soft.Options{Slots: m.cluster.options.Slots})})
	} else if err := os.Remove(m.DeviceFile()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		m.cluster.T.Fatal(err)
	}
}

// Plug makes the member use opener to open its device from the next start on. A nil opener has no
// effect. The member must not be running.
func (m *Member) Plug(opener Opener) {
	if opener != nil {
		m.opener = opener
	}
}

// DeviceFile returns the path of the software device's file. It requires Options.Dir.
func (m *Member) DeviceFile() string { return m.Config.Dir + "-device" }

func (m *Member) setDevice(device hsm.Device) {
	m.Device = hsmtest.Fault(device)
	pulled := m.Config.Device.Pulled // belongs to the reader, which stays
	m.Config.Device = hsm.Token{Device: m.Device, PIN: pinSource(PIN), SOPIN: pinSource(SOPIN), Pulled: pulled}
}

// nopCloseDevice is a device that stays usable after its node has closed it.
type nopCloseDevice struct{ *soft.Device }

func (nopCloseDevice) Close() error { return nil }

func pinSource(text string) hsm.Source {
	return func(context.Context) (*hsm.Secret, error) { return hsm.NewSecret([]byte(text)), nil }
}

// Start opens the member's device and node, and starts its Embedder if it has one. An error fails the test.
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
		m.setDevice(device)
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
	m.stopReopening = m.startReopening()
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

// Init calls [node.Node.Init]. With Options.Hosted it first bootstraps the host's Raft group and
// waits until the host is the leader, unless the group is already bootstrapped.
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

// Join calls [node.Node.Join]. With Options.Hosted it first adds the member's host to the hosts'
// Raft group as a non-voter, and promotes the host to a voter after the node has joined.
func (m *Member) Join(ctx context.Context, token *api.JoinToken) error {
	if m.Embedder == nil {
		return m.Node.Join(ctx, token)
	}
	if err := m.cluster.addHostToGroup(m, (*raft.Raft).AddNonvoter); err != nil {
		return err
	}
	if err := m.Node.Join(ctx, token); err != nil {
		return err
	}
	return m.cluster.addHostToGroup(m, (*raft.Raft).AddVoter)
}

// addHostToGroup makes the leader of the hosts' group add a member's host.
func (c *Cluster) addHostToGroup(m *Member,
	add func(*raft.Raft, raft.ServerID, raft.ServerAddress, uint64, time.Duration) raft.IndexFuture) error {
	for _, other := range c.Members {
		if other.Node != nil && other.Embedder.State() == raft.Leader {
			return add(other.Embedder.Raft, raft.ServerID(m.Name), raft.ServerAddress(m.Embedder.addr),
				0, 5*time.Second).Error()
		}
	}
	return node.ErrNoLeader
}

// Close shuts down a running member gracefully and sets m.Node to nil. Errors are only logged.
func (m *Member) Close() {
	if m.stopReopening != nil {
		m.stopReopening()
	}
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

// Crash stops the node without notifying the other members. It cuts the connections first, so
// that nothing the node sends during its shutdown is delivered.
func (m *Member) Crash() {
	m.cluster.Network.Crash(m.Host)
	m.Close()
}

// CrashAll crashes the given members simultaneously, as in a power cut: none of them learns that
// another has stopped. Without arguments it crashes all running members.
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

// Restart crashes the member and starts it again.
func (m *Member) Restart() {
	m.cluster.T.Helper()
	m.Crash()
	m.Start()
}
