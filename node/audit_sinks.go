package node

import (
	"github.com/keycustodian/keycustodian/internal/auditsink"
	"github.com/keycustodian/keycustodian/node/internal/audit"
	"github.com/keycustodian/keycustodian/node/internal/local"
)

// ErrAuditSink indicates that a required audit sink of this node is not accepting records. The node refuses key
// operations and changes until the sink recovers, but other nodes may still work. The error is also returned by a
// node that has no required sink although RequireAudit is set in the [Policy].
var ErrAuditSink = local.ErrAuditSink

// AuditSink is a destination for audit records. A node sends it a record of each change in the cluster and of each
// key operation at that node. See docs/tasks/audit.md for the options, and docs/reference/audit-records.md for
// the exact guarantee and the records.
type AuditSink struct {
	// URL is file:/PATH, syslog: or syslog:/SOCKET, syslog+tls://HOST, syslog+tcp://HOST,
	// syslog+udp://HOST or https://HOST/PATH. Options follow a #, as in
	// "https://siem.example/in#token-source=credential:siem&ca=/etc/siem.pem".
	URL string
	// Required makes the node withhold the result of each key operation and change until the sink has its record.
	// If it is false, nothing waits for the sink, which catches up after an outage.
	Required bool
}

// parseAuditSinks parses the URLs in c.AuditSinks.
func (c *Config) parseAuditSinks() (sinks []*auditsink.Sink, err error) {
	for i, sink := range c.AuditSinks {
		if sinks, err = auditsink.ParseAndAppend(sinks, sink.URL, sink.Required, c.Name); err != nil {
			return nil, badConfig("AuditSinks[%d]: %w", i, err)
		}
	}
	return sinks, nil
}

func (n *Node) initAuditSinks() {
	sinks, _ := n.config.parseAuditSinks() // validate has already checked that they parse
	n.sinks = audit.NewSinks(n.local, sinks)
	if n.sinks != nil {
		n.local.SetAuditSinks(n.sinks)
	}
}
