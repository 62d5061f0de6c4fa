package node

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"regexp"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/login"
	"github.com/keycustodian/keycustodian/transport"
)

// Config configures a node. Dir (or Memory), Name, Listen, Device (or OpenDevice) and
// Seal are required; every other field has a default.
type Config struct {
	// Dir is the data folder, which is made with mode 0700 if it is missing. Only one process
	// can use it at a time. Never restore it from a disk image: the other members notice that.
	Dir string
	// Memory keeps everything in memory instead of Dir: for tests.
	Memory *Memory
	// Name is the node's name for people: [a-z0-9][a-z0-9-]{0,62}, unique in its cluster,
	// and the same at every start. After this node is removed, another node can have its
	// name, but never its node ID. With [OnRaft] it is the ID of the program's server, or what
	// RaftOptions.Name makes of that.
	Name string
	// Listen is the address, such as "10.0.0.1:7400", for the other members and, unless
	// APIListen is set, for the API.
	Listen string
	// Advertise is the address at which other members reach Listen. The default is
	// Listen. It must not be an unspecified address such as 0.0.0.0.
	Advertise string
	// Peers are addresses, host:port, at which other members may be. If the node does not
	// reach all members by itself, it asks at these addresses too. After all members have
	// moved, one address that leads to any member is enough. An address may be outdated,
	// or this node's own. It does not identify a member.
	Peers []string
	// APIListen is a separate address for the API, which Listen then does not serve.
	APIListen string
	// APICertificate is an ordinary server certificate for browsers and proxies. Only the API and
	// the Transit port use it. If it is nil, the API uses the node's self-signed certificate. The
	// clients of this project do not need it: they always check the node's own key.
	APICertificate *tls.Certificate
	// APICertificateFile and APICertificateKeyFile are used instead of APICertificate.
	// They are PEM files with such a certificate and its key. The API uses a renewed
	// certificate within seconds. A certificate that cannot be used or expires soon does
	// not stop the node: status has a warning.
	APICertificateFile, APICertificateKeyFile string
	// TransitListen is an address at which the node serves Vault's Transit API to clients with a token, also while
	// it is sealed. It needs one of the certificates above. If it is empty, there is no such port.
	TransitListen string
	// JWKS allows logins at that port whose issuer's keys are not pinned.
	JWKS JWKS
	// HealthListen is the address at which the program serves health probes, if any. The node does not listen there.
	// It only records the port in the cluster's backups, as it does for its own ports.
	HealthListen string
	// Socket is the path of the unix socket for local administration. Its folder is Dir, or
	// one that exists. If it is empty, there is none.
	Socket string
	// Device is the node's HSM. The node closes it.
	Device hsm.Token
	// OpenDevice is used instead of Device for a device that is sealed under the node's
	// seal secret (drivers.OpenWith). Such a device cannot be open before the node is
	// unsealed, and it changes with the secret: see [Node.Reseal]. The node calls
	// OpenDevice when it has its seal secret, and again at each Unseal until it succeeds.
	// After an interrupted Reseal it also calls it with the former secret. If the error
	// is hsm.ErrNoSecret, the node stays sealed; any other error ends Open. OpenDevice
	// must not keep seal.
	OpenDevice func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error)
	// OpenScratch opens the device in which reshares and drills prove shares: a blank token,
	// or one with ScratchLabel, that has a PIN and a SOPIN. The node erases it before and
	// after use, and closes it. If OpenScratch is nil and the node's own device is a
	// software device, a software device in memory is used. Otherwise this node proves
	// nothing, because its host must not have the DKEK. The device must be able to restore
	// keys: drivers.OpenScratch opens a card with everything that it can do.
	OpenScratch func(ctx context.Context) (hsm.Token, error)
	// DrillEvery makes this node open a drill in its scratch device when the cluster's last
	// successful drill is older than this: a minute to ten years. The drill waits for the
	// operators' approvals like any other, and status warns of it. If several nodes have a
	// schedule, one of them opens the drill. 0 opens none.
	DrillEvery time.Duration
	// Seal fetches the seal secret (32 bytes raw, or 64 hexadecimal digits). Keep the
	// secret off the disk that holds Dir. A node that cannot get it starts sealed.
	Seal hsm.Source
	// SealWeakness describes, for status, why the seal secret is not kept safely. It is
	// empty if there is nothing to report.
	SealWeakness string
	// SealCopyWanted makes status warn until somebody has shown the node a copy of its
	// seal secret: nodectl seal check, or [Node.CheckSeal]. Set it if the machine
	// provides the secret, for example as a systemd credential, and not a person at each
	// start. Without a copy elsewhere, the loss of the machine is the loss of everything
	// that the node has sealed.
	SealCopyWanted bool
	// SettingDigests is reported unchanged in the status on the socket. nodectl uses it to detect that a node was
	// started with other settings than those in its configuration file. Other programs can leave it nil.
	SettingDigests map[string]string
	// Replica lets the node use the log of the program that embeds it, instead of
	// its own Raft group.
	Replica *Replica
	// LogKeys are the keys without which the program cannot read or write that log: see
	// [Node.KeepState]. This node refuses to give them a rule, and to disable or delete their
	// newest versions. Name the same at every member.
	LogKeys []string
	// RemoveAfter is how long a custodian stays a member while its server is missing from the
	// log of the program, with Replica. If a server of the same name comes back before that,
	// the custodian goes on as before. Otherwise it is removed for ever, and a new one can
	// join under its name and address. The member that leads counts the time, from when it
	// first saw the server missing. 0 is 72 hours; if it is negative, custodians are removed
	// at once.
	RemoveAfter time.Duration
	// Backups makes the node write backups of the cluster's state. The zero value writes none.
	Backups BackupSchedule
	// AuditSinks get the records of changes, and of the uses of keys at this node, as they occur.
	AuditSinks []AuditSink
	// AuditKeep is how long the node keeps records of changes on its disk, a day at least. It keeps those that
	// the state has, or that one of its sinks lacks, longer. 0 is for ever.
	AuditKeep time.Duration
	// Network carries the connections; nil is TCP. A host that has its own port can share
	// it with the custodian: [transport.Shared]. Set APIListen too then:
	// nodectl cannot connect to a shared port unless the host hands over plain TLS connections.
	Network transport.Network
	// Logger receives the node's log messages, which never contain a secret. nil discards them.
	Logger *slog.Logger
	// Now is the node's clock; nil is time.Now. It is used for log time, expiries and
	// audit records, but not for timeouts.
	Now func() time.Time
	// Timing has the timeouts. The zero value suits members with a round trip of up to 200 ms.
	Timing Timing
}

// BackupSchedule says where and how often a node writes backups. The node verifies each file
// before it gives it its name, NODE-CLUSTER-TIME.backup. NODE is its name as a member. It also writes
// one after every change that a rebuild would undo, within two minutes for up to 10,000 keys. If it
// cannot, status has a warning.
type BackupSchedule struct {
	// Dir is the folder, which is made with mode 0700 if it is missing. Choose another disk than
	// that of the data folder. Nodes and clusters can share one folder.
	Dir string
	// Every is the time between two backups, a second at least. 0 is a day.
	Every time.Duration
	// Keep is how many of its scheduled backups the node retains, besides its newest backup and the last
	// one before a restore. It deletes only its own files. 0 is 30.
	Keep int
}

func (s *BackupSchedule) validate() error {
	switch {
	case s.Dir == "" && *s != BackupSchedule{}:
		return badConfig("Backups has no Dir")
	case s.Dir == "":
		return nil
	case s.Every != 0 && s.Every < time.Second, s.Keep < 0:
		return badConfig("Backups: Every must be a second at least, and Keep must not be negative")
	}
	s.Every, s.Keep = cmp.Or(s.Every, 24*time.Hour), cmp.Or(s.Keep, 30)
	return nil
}

// servesAPIOnSharedPort reports whether the API is on a port of the program around the node.
func (c *Config) servesAPIOnSharedPort() bool {
	shared, ok := c.Network.(*transport.Shared)
	return ok && c.APIListen == "" && c.Listen == shared.Addr()
}

var nodeNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,62}$`)

// validate fills in defaults, and returns an error that says what is wrong and what to do.
func (c *Config) validate() error {
	if (c.Dir == "") == (c.Memory == nil) {
		return badConfig("set one of Dir and Memory")
	}
	if _, _, err := net.SplitHostPort(c.Name); err == nil {
		return badConfig("Name %.80q is an address: choose a name of a-z 0-9 -. "+
			"If the servers of the program's own Raft have addresses as IDs, RaftOptions.Name returns the name that belongs to each", c.Name)
	}
	if !nodeNamePattern.MatchString(c.Name) {
		return badConfig("Name %.80q: must be a letter or digit, then up to 62 of a-z 0-9 -", c.Name)
	}
	if (c.Device.Device == nil) == (c.OpenDevice == nil) {
		return badConfig("set one of Device and OpenDevice: open one with drivers.Open, or drivers.OpenWith")
	}
	for _, name := range c.LogKeys {
		if c.Replica == nil || fsm.ValidateKeyName(name) != nil {
			return badConfig("LogKeys %.80q: want names of keys without a version, and only with Replica", name)
		}
	}
	if c.AuditKeep != 0 && c.AuditKeep < MinAuditKeep {
		return badConfig("AuditKeep %v: want a day at least, or 0 for ever", c.AuditKeep)
	}
	if c.Seal == nil {
		return badConfig("Seal is missing: a share and the node key are sealed under it")
	}
	if _, _, err := net.SplitHostPort(c.Listen); err != nil {
		return badConfig("Listen %q: must be HOST:PORT", c.Listen)
	}
	if (c.APICertificateFile == "") != (c.APICertificateKeyFile == "") || c.APICertificateFile != "" && c.APICertificate != nil {
		return badConfig("set APICertificate, or both APICertificateFile and APICertificateKeyFile")
	}
	if c.TransitListen != "" && c.APICertificateFile == "" && c.APICertificate == nil {
		return badConfig("TransitListen needs APICertificate or APICertificateFile")
	}
	if c.Advertise == "" {
		c.Advertise = c.Listen
	}
	host, port, err := net.SplitHostPort(c.Advertise)
	if err != nil {
		return badConfig("Advertise %q: must be HOST:PORT", c.Advertise)
	}
	if ip := net.ParseIP(host); host == "" || ip != nil && ip.IsUnspecified() || port == "0" {
		return badConfig("Advertise %q: others cannot dial that: give this node's own address", c.Advertise)
	}
	for _, addr := range c.Peers {
		if err := fsm.ValidateAddress(addr); err != nil {
			return badConfig("Peers: %w", err)
		}
	}
	if err := login.JWKS(c.JWKS).CheckHosts(); err != nil {
		return badConfig("%w", err)
	}
	if err := c.Backups.validate(); err != nil {
		return err
	}
	if _, err := c.parseAuditSinks(); err != nil {
		return err
	}
	if c.DrillEvery != 0 && (c.DrillEvery < time.Minute || c.DrillEvery > 10*365*24*time.Hour) {
		return badConfig("DrillEvery %v: must be between a minute and ten years, or 0 for no scheduled drills", c.DrillEvery)
	}
	if trip := c.Timing.RoundTrip; trip < 0 || trip > transport.MaxRoundTrip {
		return badConfig("Timing.RoundTrip %v: must be between 0 and %v", trip, transport.MaxRoundTrip)
	}
	if c.Network == nil {
		c.Network = transport.TCP()
	}
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	return nil
}

// MinAuditKeep is the shortest [Config.AuditKeep].
const MinAuditKeep = 24 * time.Hour

// reportedSettings returns the settings that the members compare.
func (c *Config) reportedSettings() api.NodeSettings {
	return api.NodeSettings{
		RequiredSink:       slices.ContainsFunc(c.AuditSinks, func(s AuditSink) bool { return s.Required }),
		TransitPort:        c.TransitListen != "",
		Scratch:            c.OpenScratch != nil,
		BackupEverySeconds: int64(c.Backups.Every / time.Second),
	}
}

func badConfig(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ErrConfig, fmt.Errorf(format, args...))
}
