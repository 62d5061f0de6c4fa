// Package settings loads and validates a node's configuration, and accesses the secrets that the configuration names.
//
// Start with [Config.Settings], the table of all settings, and [Config.Load]. Values can contain secrets, so use
// [Config.Redacted] to display them.
//
// A machine stores its node's seal secret and PINs in a plain file, or in a systemd credential that the TPM encrypts.
// [LocateSecret] finds either. The package also finds the disks that hold a file, so that a copy of a secret is never
// written to the machine's own disk ([CheckRemovable]), and so that a node can report a seal secret that is stored with
// its data ([SealWeakness]).
package settings

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/url"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"

	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// MaxFile is the maximum size of a configuration file, in bytes.
const MaxFile = 64 << 10

// Config is the configuration of nodectl run. In order of precedence, each setting comes from a flag (--api-listen),
// an environment variable (KEYCUSTODIAN_API_LISTEN) or a YAML field (api-listen). The fields hold unparsed text, and
// the table in [Config.Settings] describes them.
type Config struct {
	Name       string
	Dir        string
	Listen     string
	Advertise  string
	Peers      string
	RoundTrip  string
	APIListen  string
	Device     string
	Scratch    string
	DrillEvery string
	SealSource string
	Socket     string
	APICert    string
	APICertKey string
	PIDFile    string
	Backups    Backups
	LogLevel   string
	LogFormat  string

	HealthListen  string
	TransitListen string

	AuditRequired, AuditBestEffort string // see SinkURLs
	JWKSHosts, JWKSCA              string
	AuditKeep                      string

	reload func(context.Context, *Config) error // repeats Load; nil unless that read a regular file
}

// Setting describes one setting. Its flag, environment variable and YAML field are all derived from Name.
type Setting struct {
	Name, Default, help string
	value               *string
	Scope               Scope
}

// Scope determines whether "nodectl node setup --settings-from" copies a setting from another node.
type Scope int

const (
	// PerNode settings identify one machine or name its resources, and are never copied.
	PerNode Scope = iota + 1
	// Preferred settings are copied if possible. If the new node would be left without one, the setup warns.
	Preferred
	// Required settings are those on which the cluster or its clients rely. The setup refuses a node without them.
	Required
)

// Settings lists all settings with their defaults and help, each bound to its field of c.
func (c *Config) Settings() []Setting {
	return []Setting{
		{"name", "", "`NAME` of the node, unique in the cluster; by default the hostname", &c.Name, PerNode},
		{"dir", DefaultDir, "data directory `DIR`, mode 0700", &c.Dir, PerNode},
		{"listen", ":7400", "`ADDRESS` to listen on, for nodes and the API", &c.Listen, PerNode},
		{"advertise", "", "`HOST:PORT` at which other nodes reach this one; by default the listen address",
			&c.Advertise, PerNode},
		{"peers", "", "`ADDRESSES` of other members (HOST:PORT, comma separated) " +
			"to try if the node cannot find all members by itself", &c.Peers, PerNode},
		{"round-trip", "",
			"maximum round-trip time between members, a `DURATION` of 200ms to 1s that determines the timeouts; " +
				"must be the same on all members; by default 200ms", &c.RoundTrip, Required},
		{"api-listen", "",
			"`ADDRESS` of a separate listener for the API; by default the API uses the listen address",
			&c.APIListen, PerNode},
		{"device", "", "device `URI`; by default a software device (soft:) in the data directory, " +
			"encrypted with the seal secret", &c.Device, PerNode},
		{"scratch", "",
			"`URI` of a spare device for verifying DKEK shares, which is erased each time, " +
				"or \"memory\" to verify them in this machine's memory; " +
				"needed if device is hardware, see docs/tasks/smartcard-hsm.md#the-scratch-device", &c.Scratch, PerNode},
		{"drill-every", "",
			"request the operators' approval for a drill (a test of the DKEK shares) this `DURATION` after " +
				"the last successful one; by default never", &c.DrillEvery, Preferred},
		{"seal-source", "prompt",
			"`SOURCE` of the 256-bit seal secret: file:PATH, credential:NAME, fd:N or prompt " +
				"(wait for nodectl seal enter)", &c.SealSource, PerNode},
		{"socket", "", "`PATH` of the Unix socket; by default \"socket\" in the data directory", &c.Socket, PerNode},
		{"api-cert", "", "PEM `FILE` with a TLS server certificate for the API, for browsers and proxies; " +
			"reloaded automatically when renewed", &c.APICert, Required},
		{"api-cert-key", "", "PEM `FILE` with the private key of api-cert", &c.APICertKey, Required},
		{"transit-listen", "", "`ADDRESS` at which the node serves Vault's Transit API to clients with a token; " +
			"requires api-cert, see docs/integration/transit.md", &c.TransitListen, Required},
		{"jwks-hosts", "", "`HOSTS` from which the node may fetch the keys of JWT issuers " +
			"(HOST or HOST:PORT, comma separated); by default none", &c.JWKSHosts, Required},
		{"jwks-ca", "", "PEM `FILE` with the CA certificates that verify jwks-hosts; by default the system's CAs",
			&c.JWKSCA, Required},
		{"health-listen", "", "`ADDRESS` for liveness and readiness probes over plain HTTP, " +
			"served even while the node is sealed", &c.HealthListen, Preferred},
		{"backup-dir", "",
			"write backups of the cluster to `DIR`, preferably on another disk; by default to the data directory, " +
				"and only if there are several operators",
			&c.Backups.Dir, PerNode},
		{"backup-every", "", "`DURATION` between backups; by default 1d", &c.Backups.Every, Preferred},
		{"backup-keep", "", "`NUMBER` of this node's backups to retain; by default 30", &c.Backups.Keep, Preferred},
		{auditRequired, "",
			"`URLS` of audit sinks, comma separated, that must record each key operation and " +
				"change before it succeeds: " +
				"file:/PATH, syslog:, syslog+tls://HOST, https://HOST/PATH and others, see docs/tasks/audit.md",
			&c.AuditRequired, Required},
		{auditBestEffort, "", "`URLS` of audit sinks that never delay an operation", &c.AuditBestEffort, Required},
		{"audit-keep", "",
			"retain audit records of changes in the data directory for `DURATION`, at least 1d; by default for ever",
			&c.AuditKeep, Required},
		{"pid-file", "", "`FILE` that holds the process ID while the node runs", &c.PIDFile, PerNode},
		{"log-level", "info", "`LEVEL`: debug, info, warn or error", &c.LogLevel, Preferred},
		{"log-format", "text", "`FORMAT`: text or json", &c.LogFormat, Preferred},
	}
}

// RegisterFlags adds a flag for every setting. The flags default to empty, and [Config.Load] applies the real defaults.
func (c *Config) RegisterFlags(command *cobra.Command) {
	for _, s := range c.Settings() {
		help := s.help
		if s.Default != "" {
			help += fmt.Sprintf(" (default %q)", s.Default)
		}
		command.Flags().StringVar(s.value, s.Name, "", help)
	}
}

// EnvVar returns the name of the setting's environment variable.
func (s Setting) EnvVar() string {
	return "KEYCUSTODIAN_" + strings.ToUpper(strings.ReplaceAll(s.Name, "-", "_"))
}

// Value returns the setting's current value.
func (s Setting) Value() string { return *s.value }

// Digests returns a digest of each setting that has a value, by name. Values can contain secrets, such as the path of a
// webhook, and a digest can confirm a guess of a short one. Digests must therefore never be printed or logged. The node
// reports them only on its socket, whose users can read its configuration anyway.
func (c *Config) Digests() map[string]string {
	digests := map[string]string{}
	for _, s := range c.Settings() {
		if s.Value() != "" {
			sum := sha256.Sum256([]byte(s.Name + "=" + s.Value()))
			digests[s.Name] = hex.EncodeToString(sum[:4])
		}
	}
	return digests
}

// YAML returns a configuration file with all settings that have a value.
func (c *Config) YAML() (content []byte, err error) {
	for _, s := range c.Settings() {
		line, err := yaml.Marshal(map[string]string{s.Name: s.Value()})
		if err != nil {
			return nil, err
		}
		if s.Value() != "" {
			content = append(content, line...)
		}
	}
	return content, nil
}

// DefaultDevice returns the URI of the software device in the data directory, which is used if Device is unset.
func (c *Config) DefaultDevice() string {
	return "soft:" + (&url.URL{Path: filepath.Join(c.Dir, "device")}).EscapedPath()
}

// PeerList returns the addresses in Peers.
func (c *Config) PeerList() []string { return splitList(c.Peers) }

// JWKSHostList returns the hosts in JWKSHosts.
func (c *Config) JWKSHostList() []string { return splitList(c.JWKSHosts) }

func splitList(text string) []string {
	if text == "" {
		return nil
	}
	addresses := strings.Split(text, ",")
	for i := range addresses {
		addresses[i] = strings.TrimSpace(addresses[i])
	}
	return addresses
}

// Redacted returns the settings by name for display, with possible secrets removed.
func (c *Config) Redacted() map[string]string {
	values := map[string]string{}
	for _, s := range c.Settings() {
		values[s.Name] = *s.value
	}
	for _, name := range []string{"device", "scratch"} {
		if values[name] != "" && values[name] != ScratchInMemory {
			values[name] = drivers.Redact(values[name])
		}
	}
	values["seal-source"] = secret.RedactSource(c.SealSource)
	c.redactSinks(values)
	return values
}
