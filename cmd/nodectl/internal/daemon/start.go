package daemon

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// Start opens the device and the node that a configuration describes.
func Start(ctx context.Context, cfg *settings.Config, logger *slog.Logger) (Daemon, error) {
	return StartWithTiming(ctx, cfg, logger, node.Timing{})
}

// StartWithTiming is like [Start], but uses the given timing. The settings override timing.RoundTrip.
func StartWithTiming(
	ctx context.Context, cfg *settings.Config, logger *slog.Logger, timing node.Timing,
) (Daemon, error) {
	if err := (&checker{cfg: cfg, starting: true}).checkStartable(); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(cfg.Dir, 0o700); err != nil {
		return nil, hints.Wrap("create the data directory, or change the dir setting", err)
	}

	c, err := NodeConfig(cfg, logger)
	if err != nil {
		return nil, err
	}
	timing.RoundTrip = c.Timing.RoundTrip
	c.Timing = timing
	c.CheckSettings = func(ctx context.Context) ([]error, bool) { return checkRestart(ctx, cfg) }
	trackStartSteps(&c)
	n, err := node.Open(ctx, c)
	if err != nil {
		return nil, WithStartHint(cfg, err)
	}
	return n, nil
}

// NodeConfig converts the settings to the configuration of a node. It also inspects how this machine stores the seal
// secret, which encrypts the node's secrets on disk, so that the node can report any weakness. The secret is read and
// the devices are opened only when the node calls the configuration's callbacks.
func NodeConfig(cfg *settings.Config, logger *slog.Logger) (node.Config, error) {
	weakness := settings.SealWeakness(cfg)
	c := node.Config{
		Dir: cfg.Dir, Name: cfg.Name, Listen: cfg.Listen, Advertise: cfg.Advertise, Peers: cfg.PeerList(),
		APIListen: cfg.APIListen, Socket: cfg.Socket,
		APICertificateFile: cfg.APICert, APICertificateKeyFile: cfg.APICertKey, TransitListen: cfg.TransitListen,
		Logger: logger, SealWeakness: weakness, SealCopyWanted: settings.NeedsSealCopy(cfg, weakness),
		SettingDigests: cfg.Digests(), HealthListen: cfg.HealthListen,
	}

	// Network settings. JWKS controls the fetching of the JSON Web Key Sets that verify logins.
	var err error
	if c.Advertise, err = advertiseAddress(cfg); err != nil {
		return c, err
	}
	if c.Timing.RoundTrip, err = cfg.MaxRoundTrip(); err != nil {
		return c, err
	}
	c.JWKS.Hosts = cfg.JWKSHostList()
	if err := c.JWKS.Check(); err != nil {
		return c, usage.Errorf("%v", err)
	}
	c.JWKS.CAFile = cfg.JWKSCA // set after Check, so that an unreadable file does not prevent startup

	// Backups and the audit log.
	c.Backups.Dir = cfg.Backups.Dir
	if c.Backups.Every, c.Backups.Keep, err = cfg.Backups.Parse(); err != nil {
		return c, err
	}
	if cfg.AuditKeep != "" {
		if c.AuditKeep, err = usage.ParseRetention(cfg.AuditKeep); err != nil {
			return c, usage.Errorf("audit-keep %.40q: %v", cfg.AuditKeep, err)
		}
		if c.AuditKeep < node.MinAuditKeep {
			return c, usage.Errorf("audit-keep %.40q must be at least one day; omit it to keep records indefinitely",
				cfg.AuditKeep)
		}
	}
	for _, required := range []bool{true, false} {
		for _, url := range cfg.SinkURLs(required) {
			c.AuditSinks = append(c.AuditSinks, node.AuditSink{URL: url, Required: required})
		}
	}

	// The seal secret, the devices and drills.
	if c.Seal, err = sealSource(cfg); err != nil {
		return c, err
	}
	c.SecretSources = drivers.SecretSources(cfg.Device)
	c.SecretSources["seal-source"] = cfg.SealSource
	c.OpenDevice = func(ctx context.Context, seal *hsm.Secret) (hsm.Token, error) {
		token, err := drivers.OpenOrWait(ctx, cfg.Device, seal)
		if err != nil {
			return token, localdevice.WithDeviceHint(cfg, err)
		}
		return token, nil
	}
	if c.DrillEvery, err = cfg.DrillInterval(); err != nil {
		return c, err
	}
	c.ScratchInMemory = cfg.Scratch == settings.ScratchInMemory
	if cfg.HasScratchDevice() {
		c.OpenScratch = func(ctx context.Context) (hsm.Token, error) { return drivers.OpenScratch(ctx, cfg.Scratch) }
	}
	return c, nil
}

// sealSource returns the source of the node's seal secret. A daemon has no terminal, so the source for "prompt"
// always fails. The node then starts sealed and waits for "nodectl seal enter".
func sealSource(c *settings.Config) (secret.Source, error) {
	if c.SealSource == "prompt" {
		return func(context.Context) (*secret.Bytes, error) {
			return nil, errors.New("the node is waiting for its seal secret: run nodectl seal enter")
		}, nil
	}
	return secret.ParseSource(c.SealSource, "seal-source")
}

// advertiseAddress returns the address at which others reach this node. That is the advertise setting or, by default,
// the listen setting, which must then not be a wildcard address.
func advertiseAddress(cfg *settings.Config) (string, error) {
	if cfg.Advertise != "" {
		return cfg.Advertise, nil
	}
	host, _, err := net.SplitHostPort(cfg.Listen)
	if err != nil {
		return "", usage.Errorf("listen %.80q must have the form host:port", cfg.Listen)
	}
	if ip := net.ParseIP(host); host == "" || (ip != nil && ip.IsUnspecified()) {
		return "", hints.Wrap("set advertise to the HOST:PORT at which other machines reach this node",
			usage.Errorf("listen %.80q is a wildcard address, so the advertise setting is required", cfg.Listen))
	}
	return cfg.Listen, nil
}
