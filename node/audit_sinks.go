package node

import (
	"github.com/keycustodian/keycustodian/internal/auditsink"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// ErrAuditSink means that a required audit sink of this node does not take records. The node refuses
// uses of keys and changes until it does again. Other nodes may work. The error of a node that has no required sink,
// although [Policy] has RequireAudit, also matches it.
var ErrAuditSink = local.ErrAuditSink

// AuditSink is a place to which a node sends the record of each change in the cluster, and of each use
// of a key at this node. docs/tasks/audit.md has the options and the exact guarantee, docs/reference/audit-records.md the records.
type AuditSink struct {
	// URL is file:/PATH, syslog: or syslog:/SOCKET, syslog+tls://HOST, syslog+tcp://HOST,
	// syslog+udp://HOST or https://HOST/PATH. Options follow a #, as in
	// "https://siem.example/in#token-source=credential:siem&ca=/etc/siem.pem".
	URL string
	// Required makes the node hold back the result of each use and change until the sink has its
	// record. Otherwise nothing waits for the sink, and it gets what it missed when it works again.
	Required bool
}

// parseAuditSinks reads the URLs of the audit sinks.
func (c *Config) parseAuditSinks() (sinks []*auditsink.Sink, err error) {
	for i, sink := range c.AuditSinks {
		if sinks, err = auditsink.ParseAndAppend(sinks, sink.URL, sink.Required, c.Name); err != nil {
			return nil, badConfig("AuditSinks[%d]: %w", i, err)
		}
	}
	return sinks, nil
}

func (n *Node) initAuditSinks() {
	sinks, _ := n.config.parseAuditSinks() // validate has read them
	if n.sinks = audit.NewSinks(n.local, sinks); n.sinks != nil {
		n.local.SetAuditSinks(n.sinks)
	}
}
