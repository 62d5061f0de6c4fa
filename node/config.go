package node

import (
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"regexp"
	"slices"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/system/fipsmode"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/login"
	"github.com/keycustodian/keycustodian/transport"
)

// Config configures a node. Dir (or Memory), Name, Listen, Device (or OpenDevice) and
// Seal are required; every other field has a default.
//
// The seal secret, which Seal fetches, encrypts the node's sensitive files. Until the node has that secret, it is
// sealed and cannot take part in the cluster. In the comments below, "the program" is the one that embeds the node.
type Config struct {
	// Dir is the data directory. It is created with mode 0700 if it does not exist. Only one process can use it at
	// a time. Never restore it from a disk image: the other members detect the rollback.
	Dir string
	// Memory, if set instead of Dir, stores all data in memory. It is intended for tests.
	Memory *Memory
	// Name is the node's human-readable name. It must match [a-z0-9][a-z0-9-]{0,62}, be unique in the cluster, and
	// be the same at every start. After the node is removed, its name can be reused, but its node ID cannot. With
	// [OnRaft], Name must be the ID of the program's Raft server, or the name to which RaftOptions.Name maps it.
	Name string
	// Listen is the address, such as "10.0.0.1:7400", at which the node accepts connections from other members.
	// The API is also served there, unless APIListen is set.
	Listen string
	// Advertise is the address at which other members reach Listen. The default is
	// Listen. It must not be an unspecified address such as 0.0.0.0.
	Advertise string
	// Peers lists additional host:port addresses that the node tries if it cannot reach all members. If all members
	// have moved, the address of any one of them is enough. An address is only a hint and does not identify a
	// member, so it may be outdated or be this node's own.
	Peers []string
	// APIListen, if set, is the address at which the API is served instead of Listen.
	APIListen string
	// APICertificate is an ordinary server certificate for browsers and proxies. Only the API and
	// the Transit port use it. If it is nil, the API uses the node's self-signed certificate. The
	// clients of this project do not need it: they always check the node's own key.
	APICertificate *tls.Certificate
	// APICertificateFile and APICertificateKeyFile are an alternative to APICertificate. They name PEM files that
	// contain the certificate and its key. A renewed certificate is picked up within seconds. If the certificate is
	// unusable or expires soon, the node continues to run and its status shows a warning.
	APICertificateFile, APICertificateKeyFile string
	// TransitListen, if set, is the address at which the node serves Vault's Transit API to clients with a token.
	// The port is open even while the node is sealed. It requires APICertificate or APICertificateFile.
	TransitListen string
	// JWKS lets the Transit port fetch the keys of JWT issuers, for logins whose issuer's keys are not pinned.
	JWKS JWKS
	// HealthListen is the address at which the program serves health probes, if any. The node does not listen there.
	// It only records the port in the cluster's backups, as it does for its own ports.
	HealthListen string
	// Socket, if set, is the path of the unix socket for local administration. It must be in Dir or in an existing
	// directory.
	Socket string
	// Device is the node's HSM. The node closes it.
	Device hsm.Token
	// OpenDevice is an alternative to Device, for a device that is encrypted under the node's seal secret (see
	// drivers.OpenWith). Such a device cannot be opened until the node is unsealed, and [Node.Reseal] re-encrypts it.
	//
	// The node calls OpenDevice once it has its seal secret, and again at each Unseal until a call succeeds. After
	// an interrupted Reseal, it also calls OpenDevice with the previous secret. If the error is hsm.ErrNoSecret, the
	// node stays sealed. Any other error makes Open fail. OpenDevice must not retain seal.
	OpenDevice func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error)
	// OpenScratch opens the scratch device, in which reshares and drills test shares by loading the DKEK. The token
	// must be blank or labelled [ScratchLabel], must have a PIN and a SOPIN, and must be able to restore keys.
	// (drivers.OpenScratch opens a card with all key types, except those that failed its enrolment.) The node erases
	// the device before and after use, and closes it.
	//
	// If OpenScratch is nil, a node with a software device uses another software device in memory. Any other node
	// then tests no shares, unless ScratchInMemory is set.
	OpenScratch func(ctx context.Context) (hsm.Token, error)
	// ScratchInMemory makes a node with a hardware device check new shares in locked memory instead of a scratch
	// device, so that this process briefly holds the DKEK. In a rekey, the process also decrypts every key to test
	// it. Such a node refuses a drill of the current shares. ScratchInMemory cannot be combined with OpenScratch.
	ScratchInMemory bool
	// DrillEvery schedules drills, the ceremonies that test the shares and some keys. The node opens a drill in its
	// scratch device when the cluster's last successful drill is older than DrillEvery. Like any drill, it waits for
	// the operators' approvals, and the status shows a warning meanwhile. If several nodes have a schedule, one of
	// them opens the drill. DrillEvery must be between a minute and ten years, or zero for no scheduled drills.
	DrillEvery time.Duration
	// Seal fetches the seal secret (32 bytes raw, or 64 hexadecimal digits). Keep the
	// secret off the disk that holds Dir. A node that cannot get it starts sealed.
	Seal hsm.Source
	// SealWeakness, if not empty, describes why the seal secret is not stored safely. It is shown in the status.
	SealWeakness string
	// SealCopyWanted makes the status show a warning until a copy of the seal secret has been verified with
	// nodectl seal check or [Node.CheckSeal]. Set it if the machine provides the secret, for example as a systemd
	// credential, rather than a person at each start. Without a copy elsewhere, losing the machine means losing
	// everything that the node has sealed.
	SealCopyWanted bool
	// SecretSources maps the names of settings to the sources, such as "file:/run/seal", from which a restart would
	// read its secrets. "seal-source" is the source of Seal, and drivers.SecretSources returns those of a device. The
	// node checks the files regularly, and its status warns if one is missing or wrong. It reads no other source.
	// The cluster records the kind of "seal-source", but not its path.
	SecretSources map[string]string
	// CheckSettings, if set, is called whenever the node checks what a restart would need. It returns the problems
	// with the program's own settings, and whether one of them would keep the node from working. The status of every
	// member shows the errors, so they must contain no secret.
	CheckSettings func(context.Context) (problems []error, fatal bool)
	// SettingDigests is reported unchanged in the status on the socket. nodectl uses it to detect that a node was
	// started with other settings than those in its configuration file. Other programs can leave it nil.
	SettingDigests map[string]string
	// Replica lets the node use the log of the program that embeds it, instead of
	// its own Raft group.
	Replica *Replica
	// LogKeys names the keys with which the program encrypts its own log. See [Node.KeepState]. To avoid locking the
	// program out of its log, the node refuses to set an approval rule on these keys, and to disable or delete their
	// newest versions. LogKeys requires Replica, and should be the same on every member.
	LogKeys []string
	// RemoveAfter is how long a node remains a member after its server has left the program's Raft group. It applies
	// only with Replica. If a server with the same name returns in time, the node continues as before. Otherwise
	// the node is removed permanently, and a new one can join with its name and address. The leader measures the
	// time from when it first found the server missing. Zero means 72 hours, and a negative value means no delay.
	RemoveAfter time.Duration
	// Backups makes the node write backups of the cluster's state. With the zero value, it writes them only if the
	// cluster has several operators, to the subdirectory "backups" of Dir.
	Backups BackupSchedule
	// MachineID identifies the node's machine, on which no backup counts as off-site. It is intended for tests. The
	// default is the content of /etc/machine-id.
	MachineID string
	// AuditSinks receive the records of changes, and of this node's key operations, as they occur.
	AuditSinks []AuditSink
	// AuditKeep is how long the node retains the records of changes on its disk. A record is retained longer if it
	// is still in the replicated state, or if one of the node's sinks has not received it. AuditKeep must be at
	// least [MinAuditKeep], or zero to retain the records for ever.
	AuditKeep time.Duration
	// Network provides the node's connections. If it is nil, TCP is used. A program can share its own port with the
	// node by using [transport.Shared]. It should then also set APIListen, because nodectl cannot connect to a
	// shared port unless the program passes plain TLS connections to the node.
	Network transport.Network
	// Logger receives the node's log messages, which never contain a secret. If it is nil, they are discarded.
	Logger *slog.Logger
	// Now is the node's clock. If it is nil, time.Now is used. The median of the members' clocks is used for the
	// timestamps of log entries and for expiry times, but not for timeouts. A forward step delays pending deletions.
	Now func() time.Time
	// Timing sets the timeouts. The zero value suits a round-trip time of up to 200 ms between members.
	Timing Timing
}

// BackupSchedule specifies where and how often a node writes backups. The node verifies each file before giving it
// its final name, NODE-CLUSTER-TIME.backup, where NODE is the node's member name.
//
// The node also writes a backup after every change that a restore from the previous backup would undo. With up to
// 10,000 keys, it does so within two minutes. If it cannot write a backup, its status shows a warning.
type BackupSchedule struct {
	// Dir is the backup directory. It is created with mode 0700 if it does not exist, and should not be on the same
	// disk as the data directory. Several nodes and clusters can share it.
	Dir string
	// Every is the interval between backups. The minimum is one second. Zero means one day.
	Every time.Duration
	// Keep is how many of its scheduled backups the node retains, besides its newest backup and the last
	// one before a restore. It deletes only its own files. Zero means 30.
	Keep int
}

const (
	defaultBackupInterval  = 24 * time.Hour
	defaultBackupsRetained = 30
	maxDrillInterval       = 10 * 365 * 24 * time.Hour
)

// defaultBackupDir returns the backup directory of a node without a [BackupSchedule]. The data directory is the only
// place to which the node is known to be able to write.
func (c *Config) defaultBackupDir() string { return filepath.Join(c.Dir, "backups") }

// validate checks the schedule and, if backups are enabled, fills in the defaults.
func (s *BackupSchedule) validate() error {
	switch {
	case s.Dir == "" && *s != BackupSchedule{}:
		return badConfig("Backups.Dir is required when other Backups fields are set")
	case s.Dir == "":
		return nil
	case s.Every != 0 && s.Every < time.Second, s.Keep < 0:
		return badConfig("Backups.Every must be at least one second, and Backups.Keep must not be negative")
	}
	s.Every = cmp.Or(s.Every, defaultBackupInterval)
	s.Keep = cmp.Or(s.Keep, defaultBackupsRetained)
	return nil
}

// servesAPIOnSharedPort reports whether the API is served on a port that belongs to the host program.
func (c *Config) servesAPIOnSharedPort() bool {
	shared, ok := c.Network.(*transport.Shared)
	return ok && c.APIListen == "" && c.Listen == shared.Addr()
}

var nodeNamePattern = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,62}$`)

// validate checks the configuration and fills in the defaults. Its errors match [ErrConfig].
func (c *Config) validate() error {
	if err := fipsmode.CheckNode(); err != nil {
		return badConfig("%w", err)
	}
	if (c.Dir == "") == (c.Memory == nil) {
		return badConfig("exactly one of Dir and Memory must be set")
	}
	if _, _, err := net.SplitHostPort(c.Name); err == nil {
		return badConfig("Name %.80q must not be an address: use only a-z, 0-9 and hyphens; "+
			"if the host program's Raft uses addresses as server IDs, set RaftOptions.Name to map them to node names",
			c.Name)
	}
	if !nodeNamePattern.MatchString(c.Name) {
		return badConfig("Name %.80q: must be 1 to 63 lower-case letters, digits or hyphens, "+
			"and must not start with a hyphen", c.Name)
	}
	if (c.Device.Device == nil) == (c.OpenDevice == nil) {
		return badConfig(
			"exactly one of Device and OpenDevice must be set: use drivers.Open or drivers.OpenWith to open a device")
	}
	for _, name := range c.LogKeys {
		if c.Replica == nil || fsm.ValidateKeyName(name) != nil {
			return badConfig("LogKeys %.80q: each entry must be a key name without a version; "+
				"LogKeys also requires Replica", name)
		}
	}
	if c.AuditKeep != 0 && c.AuditKeep < MinAuditKeep {
		return badConfig("AuditKeep %v: must be at least one day, or 0 to keep audit records for ever", c.AuditKeep)
	}
	if c.Seal == nil {
		return badConfig(
			"Seal is required: it supplies the secret that encrypts the node key and the node's DKEK share")
	}
	if err := c.validateEndpoints(); err != nil {
		return err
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
	if c.ScratchInMemory && c.OpenScratch != nil {
		return badConfig("ScratchInMemory cannot be combined with OpenScratch")
	}
	if c.DrillEvery != 0 && (c.DrillEvery < time.Minute || c.DrillEvery > maxDrillInterval) {
		return badConfig("DrillEvery %v: must be between a minute and ten years, or 0 for no scheduled drills",
			c.DrillEvery)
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

// validateEndpoints checks the network addresses and the API certificate, and fills in the default for Advertise.
func (c *Config) validateEndpoints() error {
	if _, _, err := net.SplitHostPort(c.Listen); err != nil {
		return badConfig("Listen %q: must be HOST:PORT", c.Listen)
	}
	hasCertFile, hasKeyFile := c.APICertificateFile != "", c.APICertificateKeyFile != ""
	if hasCertFile != hasKeyFile || (hasCertFile && c.APICertificate != nil) {
		return badConfig("APICertificateFile and APICertificateKeyFile must be set together, " +
			"and cannot be combined with APICertificate")
	}
	if c.TransitListen != "" && !hasCertFile && c.APICertificate == nil {
		return badConfig("TransitListen requires APICertificate or APICertificateFile")
	}

	if c.Advertise == "" {
		c.Advertise = c.Listen
	}
	host, port, err := net.SplitHostPort(c.Advertise)
	if err != nil {
		return badConfig("Advertise %q: must be HOST:PORT", c.Advertise)
	}
	ip := net.ParseIP(host)
	wildcardHost := host == "" || (ip != nil && ip.IsUnspecified())
	if wildcardHost || port == "0" {
		return badConfig("Advertise %q: other nodes cannot connect to a wildcard address or port 0: "+
			"specify this node's own address", c.Advertise)
	}
	for _, addr := range c.Peers {
		if err := fsm.ValidateAddress(addr); err != nil {
			return badConfig("Peers: %w", err)
		}
	}
	return nil
}

// MinAuditKeep is the shortest [Config.AuditKeep].
const MinAuditKeep = 24 * time.Hour

// reportedSettings returns the settings that the members report to each other for comparison.
func (c *Config) reportedSettings() api.NodeSettings {
	return api.NodeSettings{
		RequiredSink:       slices.ContainsFunc(c.AuditSinks, func(s AuditSink) bool { return s.Required }),
		TransitPort:        c.TransitListen != "",
		Scratch:            c.OpenScratch != nil || c.ScratchInMemory,
		BackupEverySeconds: int64(c.Backups.Every / time.Second),
	}
}

func badConfig(format string, args ...any) error {
	return fmt.Errorf("%w: %w", ErrConfig, fmt.Errorf(format, args...))
}
