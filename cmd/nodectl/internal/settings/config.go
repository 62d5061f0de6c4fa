// Package settings loads and validates the configuration of nodectl run.
//
// Start with [Config.Settings], the table of all settings, and [Config.Load]. Values can contain secrets, so use
// [Config.Redacted] to display them.
package settings

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/internal/cluster/hints"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/internal/text/textfile"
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
			"`URI` of a spare device for verifying DKEK shares, which is erased each time; " +
				"needed if device is hardware, see docs/tasks/scratch-device.md", &c.Scratch, PerNode},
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
			"write backups of the cluster to `DIR`, preferably on another disk; by default the node writes none",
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

// Load fills in the settings that no flag has set, and then validates the whole configuration. In order of precedence,
// it uses the environment, the file at path and the default. If path is empty, no file is read.
func (c *Config) Load(ctx context.Context, command *cobra.Command, getenv func(string) string, path string) error {
	file := map[string]string{}
	if path != "" {
		hint := "run nodectl run --help to list the settings; in the file, omit the leading dashes"
		content, err := cli.ReadFile(ctx, path, MaxFile, hint)
		if err != nil {
			return err
		}
		if file, err = c.Parse(content); err != nil {
			var hinted *hints.Error
			if errors.As(err, &hinted) {
				hint = hinted.Hint
			}
			return cli.WithHint(hint, &cli.UsageError{Cause: fmt.Errorf("%s: %w", path, err)})
		}
		if err := checkNotRelocated(path, file["dir"]); err != nil {
			return err
		}
		if info, err := os.Stat(path); err == nil && info.Mode().IsRegular() { // a pipe can be read only once
			c.reload = func(ctx context.Context, into *Config) error { return into.Load(ctx, command, getenv, path) }
		}
	}
	for _, s := range c.Settings() {
		switch {
		case command.Flags().Changed(s.Name):
			if *s.value == "" {
				return emptySettingError(s.Name)
			}
		case getenv(s.EnvVar()) != "":
			*s.value = getenv(s.EnvVar())
		case file[s.Name] != "":
			*s.value = file[s.Name]
		default:
			*s.value = s.Default
		}
		if *s.value != "" && strings.TrimSpace(*s.value) == "" {
			return emptySettingError(s.Name)
		}
		*s.value = strings.TrimSpace(*s.value)
	}
	return c.completeAndValidate()
}

// Reload returns the settings that a restart would load. It does not modify c.
func (c *Config) Reload(ctx context.Context) (*Config, error) {
	next := *c // retains the values of the flags
	if c.reload == nil {
		return &next, nil
	}
	return &next, c.reload(ctx, &next)
}

// checkNotRelocated returns an error if the configuration file at path was moved or copied together with its data
// directory, while dir still refers to the original location. The node would otherwise use the original directory.
// A data directory is recognised by its identity file.
func checkNotRelocated(path, dir string) error {
	sibling := filepath.Join(filepath.Dir(path), filepath.Base(dir))
	if _, err := os.Stat(filepath.Join(sibling, "identity")); dir == "" || err != nil {
		return nil
	}
	siblingInfo, siblingErr := os.Stat(sibling)
	dirInfo, dirErr := os.Stat(dir)
	if siblingErr != nil || (dirErr == nil && os.SameFile(siblingInfo, dirInfo)) {
		return nil
	}
	return cli.WithHint(
		"correct the paths in the file; for a development cluster, run nodectl dev --dir DIR, which corrects them",
		cli.UsageErrorf(
			"%s appears to have been moved or copied: the data directory %s is next to it, but its dir setting is %s",
			path, sibling, dir))
}

// emptySettingError returns the error for an explicitly empty setting, whose default was probably not intended.
func emptySettingError(name string) error {
	return cli.WithHint("specify a value, or omit the setting to use its default", cli.UsageErrorf("%s is empty", name))
}

// Parse returns the values in a configuration file by setting name, and does not modify c. The file must be a single
// YAML mapping of scalars, or of lists for multi-valued settings. Unknown, duplicate and empty fields are errors.
func (c *Config) Parse(content []byte) (map[string]string, error) {
	known := map[string]bool{}
	for _, s := range c.Settings() {
		known[s.Name] = true
	}
	decoder := yaml.NewDecoder(bytes.NewReader(textfile.Plain(bytes.Clone(content))))
	var fields map[string]yaml.Node
	if err := decoder.Decode(&fields); err != nil && !errors.Is(err, io.EOF) {
		return nil, explainYAMLError(content, err)
	}
	if len(fields) == 0 { // the file was probably truncated, so the node must not start with the defaults
		return nil, errors.New("the file contains no settings: check whether it was truncated")
	}
	if err := decoder.Decode(new(any)); !errors.Is(err, io.EOF) {
		return nil, errors.New("the file contains more than one YAML document: remove the --- line that separates them")
	}
	for name, field := range fields {
		if !known[name] {
			return nil, fmt.Errorf("unknown field %.40q in line %d", secret.RedactName(name), field.Line)
		}
	}
	values := map[string]string{}
	for _, s := range c.Settings() {
		field, given := fields[s.Name]
		if !given {
			continue
		}
		value, err := s.decodeYAML(&field)
		if err != nil {
			return nil, err
		}
		if strings.TrimSpace(value) == "" {
			return nil, emptySettingError(s.Name)
		}
		values[s.Name] = value
	}
	return values, nil
}

// decodeYAML returns the value of the setting's YAML field. A list is joined with commas, which is the flag's syntax.
func (s Setting) decodeYAML(field *yaml.Node) (string, error) {
	var value string
	if field.Decode(&value) == nil {
		return value, nil
	}
	acceptsList := s.Name == "peers" || s.Name == "jwks-hosts" || s.Name == auditRequired || s.Name == auditBestEffort
	if !acceptsList {
		return "", fmt.Errorf("line %d: %s must be a single value, not a list", field.Line, s.Name)
	}
	var list []string
	if field.Decode(&list) != nil {
		return "", fmt.Errorf("line %d: %s must be a list of addresses, or addresses separated by commas",
			field.Line, s.Name)
	}
	return strings.Join(list, ", "), nil
}

// completeAndValidate computes the defaults of Name, Socket and Device, and returns the configuration's first error.
func (c *Config) completeAndValidate() error {
	if c.Name == "" {
		host, err := os.Hostname()
		if err != nil {
			return cli.UsageErrorf("cannot determine the hostname: specify --name")
		}
		c.Name = cli.NameFromPath(host)
	}
	if err := cli.CheckName(c.Name); err != nil {
		return err
	}
	if c.Dir == "" || !filepath.IsAbs(c.Dir) {
		return cli.UsageErrorf("dir %.80q must be an absolute path", c.Dir)
	}
	if c.Socket == "" {
		c.Socket = filepath.Join(c.Dir, "socket")
	}
	if c.Device == "" {
		c.Device = c.DefaultDevice()
	}

	// The scratch device is the one in which the node tests ("proves") shares of the DKEK. A device URI names the
	// sources of its PIN and its SO-PIN (security officer's PIN) in pin-source= and so-pin-source=, so "source="
	// matches both. The sources fd:N and prompt are refused wherever the node must read a PIN more than once.
	if c.Scratch == c.Device {
		return cli.UsageErrorf("scratch must not be the node's own device: " +
			"the scratch device is erased each time DKEK shares are verified")
	}
	if strings.Contains(c.Scratch, "source=fd:") || strings.Contains(c.Scratch, "source=prompt") {
		return cli.UsageErrorf("scratch: PIN sources must be file:PATH or credential:NAME, " +
			"because the PINs are read each time DKEK shares are verified")
	}
	if strings.Contains(c.Device, "so-pin-source=fd:") || strings.Contains(c.Device, "so-pin-source=prompt") {
		return cli.WithHint("omit so-pin-source, and run nodectl device enter so-pin before a ceremony",
			cli.UsageErrorf("device: so-pin-source must be file:PATH or credential:NAME, "+
				"because the SO-PIN is read more than once"))
	}

	if _, err := c.MaxRoundTrip(); err != nil {
		return err
	}
	if _, err := c.DrillInterval(); err != nil {
		return err
	}
	if _, err := secret.ParseSource(c.SealSource, "seal-source"); err != nil {
		return &cli.UsageError{Cause: err}
	}
	if err := c.validateNetwork(); err != nil {
		return err
	}
	if _, _, err := c.Backups.Parse(); err != nil {
		return err
	}
	if _, err := c.Sinks(); err != nil {
		return err
	}
	_, err := c.Logger(io.Discard)
	return err
}

// validateNetwork checks the syntax of all addresses, that no two listeners share a port, and that the certificate
// settings are complete.
func (c *Config) validateNetwork() error {
	for _, s := range []struct{ name, address string }{
		{"listen", c.Listen}, {"api-listen", c.APIListen}, {"advertise", c.Advertise},
		{"transit-listen", c.TransitListen}, {"health-listen", c.HealthListen},
	} {
		if s.address == "" && s.name != "listen" {
			continue // only listen is mandatory
		}
		host, port, err := net.SplitHostPort(s.address)
		if err != nil || strings.ContainsAny(s.address, " \t") {
			return cli.UsageErrorf("%s %.80q must have the form host:port", s.name, s.address)
		}
		if _, err := net.LookupPort("tcp", port); err != nil {
			return cli.UsageErrorf("%s %.80q: invalid port %.40s: must be a number up to 65535",
				s.name, s.address, port)
		}
		if s.name == "advertise" && isWildcardHost(host) {
			return cli.UsageErrorf("%s %.80q is a wildcard address, which other nodes cannot connect to: "+
				"specify this machine's hostname or IP address",
				s.name, s.address)
		}
	}
	if c.APIListen != "" && portsConflict(c.Listen, c.APIListen) {
		return cli.WithHint("choose another port for api-listen, or omit it to serve the API on the listen address",
			cli.UsageErrorf("api-listen %q and listen %q cannot use the same port", c.APIListen, c.Listen))
	}
	for _, address := range c.PeerList() {
		if err := fsm.ValidateAddress(address); err != nil {
			return cli.UsageErrorf("peers: %v", err)
		}
	}
	if host, _, _ := net.SplitHostPort(c.Listen); c.Advertise == "" && isWildcardHost(host) {
		return cli.UsageErrorf(
			"listen %q is a wildcard address, which other nodes cannot connect to: specify --advertise HOST:PORT",
			c.Listen)
	}
	if (c.APICert == "") != (c.APICertKey == "") {
		return cli.UsageErrorf("api-cert and api-cert-key must be set together")
	}
	if c.TransitListen != "" &&
		(portsConflict(c.Listen, c.TransitListen) || portsConflict(c.APIListen, c.TransitListen)) {
		return cli.UsageErrorf("transit-listen %q cannot share a port with listen or api-listen", c.TransitListen)
	}
	for _, other := range []string{c.Listen, c.APIListen, c.TransitListen} {
		if portsConflict(other, c.HealthListen) {
			return cli.UsageErrorf("health-listen %q cannot share a port with listen, api-listen or transit-listen",
				c.HealthListen)
		}
	}
	if c.TransitListen != "" && c.APICert == "" {
		return cli.UsageErrorf("transit-listen requires api-cert and api-cert-key, " +
			"because Vault clients verify the server's TLS certificate")
	}
	return nil
}

// isWildcardHost reports whether host stands for all local addresses, as "", 0.0.0.0 and :: do.
func isWildcardHost(host string) bool { return host == "" || net.ParseIP(host).IsUnspecified() }

// portsConflict reports whether two HOST:PORT addresses overlap, so that a machine cannot listen on both.
func portsConflict(a, b string) bool {
	hostA, nameA, _ := net.SplitHostPort(a)
	hostB, nameB, _ := net.SplitHostPort(b)
	portA, errA := net.LookupPort("tcp", nameA)
	portB, errB := net.LookupPort("tcp", nameB)
	if errA != nil || errB != nil || portA != portB || portA == 0 { // port 0 stands for any free port
		return false
	}
	addrA, errA := net.ResolveTCPAddr("tcp", a)
	addrB, errB := net.ResolveTCPAddr("tcp", b)
	if errA != nil || errB != nil {
		return strings.EqualFold(hostA, hostB)
	}
	isWildcard := func(addr *net.TCPAddr) bool { return addr.IP == nil || addr.IP.IsUnspecified() }
	return isWildcard(addrA) || isWildcard(addrB) || (addrA.IP.Equal(addrB.IP) && addrA.Zone == addrB.Zone)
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
		if values[name] != "" {
			values[name] = drivers.Redact(values[name])
		}
	}
	values["seal-source"] = secret.RedactSource(c.SealSource)
	c.redactSinks(values)
	return values
}
