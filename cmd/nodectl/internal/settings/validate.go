package settings

import (
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// completeAndValidate computes the defaults of Name, Socket and Device, and returns the configuration's first error.
func (c *Config) completeAndValidate() error {
	if c.Name == "" {
		host, err := os.Hostname()
		if err != nil {
			return usage.Errorf("cannot determine the hostname: specify --name")
		}
		c.Name = usage.NameFromPath(host)
	}
	if err := usage.CheckName(c.Name); err != nil {
		return err
	}
	if c.Dir == "" || !filepath.IsAbs(c.Dir) {
		return usage.Errorf("dir %.80q must be an absolute path", c.Dir)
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
		return usage.Errorf("scratch must not be the node's own device: " +
			"the scratch device is erased each time DKEK shares are verified")
	}
	if strings.Contains(c.Scratch, "source=fd:") || strings.Contains(c.Scratch, "source=prompt") {
		return usage.Errorf("scratch: PIN sources must be file:PATH or credential:NAME, " +
			"because the PINs are read each time DKEK shares are verified")
	}
	if strings.Contains(c.Device, "so-pin-source=fd:") || strings.Contains(c.Device, "so-pin-source=prompt") {
		return hints.Wrap("omit so-pin-source, and run nodectl device enter so-pin before a ceremony",
			usage.Errorf("device: so-pin-source must be file:PATH or credential:NAME, "+
				"because the SO-PIN is read more than once"))
	}

	if _, err := c.MaxRoundTrip(); err != nil {
		return err
	}
	if _, err := c.DrillInterval(); err != nil {
		return err
	}
	if _, err := secret.ParseSource(c.SealSource, "seal-source"); err != nil {
		return &usage.Error{Cause: err}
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
			return usage.Errorf("%s %.80q must have the form host:port", s.name, s.address)
		}
		if _, err := net.LookupPort("tcp", port); err != nil {
			return usage.Errorf("%s %.80q: invalid port %.40s: must be a number up to 65535",
				s.name, s.address, port)
		}
		if s.name == "advertise" && isWildcardHost(host) {
			return usage.Errorf("%s %.80q is a wildcard address, which other nodes cannot connect to: "+
				"specify this machine's hostname or IP address",
				s.name, s.address)
		}
	}
	if c.APIListen != "" && portsConflict(c.Listen, c.APIListen) {
		return hints.Wrap("choose another port for api-listen, or omit it to serve the API on the listen address",
			usage.Errorf("api-listen %q and listen %q cannot use the same port", c.APIListen, c.Listen))
	}
	for _, address := range c.PeerList() {
		if err := fsm.ValidateAddress(address); err != nil {
			return usage.Errorf("peers: %v", err)
		}
	}
	if host, _, _ := net.SplitHostPort(c.Listen); c.Advertise == "" && isWildcardHost(host) {
		return usage.Errorf(
			"listen %q is a wildcard address, which other nodes cannot connect to: specify --advertise HOST:PORT",
			c.Listen)
	}
	if (c.APICert == "") != (c.APICertKey == "") {
		return usage.Errorf("api-cert and api-cert-key must be set together")
	}
	if c.TransitListen != "" &&
		(portsConflict(c.Listen, c.TransitListen) || portsConflict(c.APIListen, c.TransitListen)) {
		return usage.Errorf("transit-listen %q cannot share a port with listen or api-listen", c.TransitListen)
	}
	for _, other := range []string{c.Listen, c.APIListen, c.TransitListen} {
		if portsConflict(other, c.HealthListen) {
			return usage.Errorf("health-listen %q cannot share a port with listen, api-listen or transit-listen",
				c.HealthListen)
		}
	}
	if c.TransitListen != "" && c.APICert == "" {
		return usage.Errorf("transit-listen requires api-cert and api-cert-key, " +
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
