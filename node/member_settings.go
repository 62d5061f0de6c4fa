package node

import (
	"net"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/system/machine"
)

// memberSettings returns the part of a validated configuration that the cluster's backups record.
func (c *Config) memberSettings() fsm.MemberSettings {
	return fsm.MemberSettings{
		BackupEverySeconds: int64(c.Backups.Every / time.Second),
		BackupKeep:         int64(c.Backups.Keep),
		DrillEverySeconds:  int64(c.DrillEvery / time.Second),
		AuditKeepSeconds:   int64(c.AuditKeep / time.Second),
		APIPort:            portOf(c.APIListen),
		TransitPort:        portOf(c.TransitListen),
		HealthPort:         portOf(c.HealthListen),
		RequiredSinks:      c.sinkKinds(true /* required */),
		BestEffortSinks:    c.sinkKinds(false /* required */),
		Scratch:            c.OpenScratch != nil || c.ScratchInMemory,
		ScratchInMemory:    c.ScratchInMemory,
		JWKS:               len(c.JWKS.Hosts) > 0,
		SealSource:         c.sealSourceKind(),
		LoopbackPorts:      c.loopbackPorts(),
	}
}

// loopbackPorts returns the fixed ports on which the node listens only for its own machine.
func (c *Config) loopbackPorts() (ports []uint16) {
	for _, address := range []string{c.APIListen, c.TransitListen, c.HealthListen} {
		host, _, _ := net.SplitHostPort(address)
		if port := portOf(address); port != 0 && machine.IsLoopback(host) {
			ports = append(ports, port)
		}
	}
	return ports
}

// sealSourceKind returns the kind of the seal secret's source, such as "file", or "" if the kind is unknown.
func (c *Config) sealSourceKind() string {
	kind, _, _ := strings.Cut(c.SecretSources["seal-source"], ":")
	if !fsm.IsSealSourceKind(kind) {
		return ""
	}
	return kind
}

// sinkKinds returns the sorted, distinct URL schemes of the audit sinks whose Required field equals required.
func (c *Config) sinkKinds(required bool) (kinds []string) {
	sinks, _ := c.parseAuditSinks() // validate has parsed them
	for _, sink := range sinks {
		if sink.Required == required {
			kinds = append(kinds, sink.Kind)
		}
	}
	slices.Sort(kinds)
	return slices.Compact(kinds)
}

// portOf returns the port of a listen address, or 0 if the address has no fixed port.
func portOf(address string) uint16 {
	_, service, _ := net.SplitHostPort(address)
	port, _ := net.LookupPort("tcp", service)
	return uint16(port)
}
