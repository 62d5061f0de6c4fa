package httpapi

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/internal/audit"
)

// An audit sink is a destination for a node's audit records, such as a file or a webhook. While a required sink is
// failing, the node refuses key operations and changes. Other sinks are best-effort.

// sinkWarnings warns if one of this node's audit sinks is failing or is missing records, or if the policy requires
// a sink that the node does not have.
func (s *Server) sinkWarnings(w *warnings) {
	if s.node.CheckRequiredSink() != nil {
		w.addCause(api.TopicAudit, api.CauseSinkMissing, "key operations and changes are refused, "+
			"because the policy requires auditing and the node has no required audit sink: %s", hints.For(cause.SinkMissing))
	}
	for _, sink := range s.parts.Sinks.States() {
		switch {
		case sink.LastError != "" && sink.Required:
			w.addCause(api.TopicAudit, api.CauseSinkFails,
				"key operations and changes are refused until the required audit sink %s works again: %s",
				sink.Name, sink.LastError)
		case sink.LastError != "":
			w.addCause(api.TopicAudit, api.CauseSinkFails,
				"the audit sink %s is failing, and %s waiting for delivery: %s",
				sink.Name, words.Count(sink.Backlog, "record is", "records are"), sink.LastError)
		case sink.GapReason != "": // the sink works now, but records that it missed could not be resent
			w.addCause(api.TopicAudit, api.CauseSinkFails,
				"the audit sink %s is still missing %s", sink.Name, sink.GapReason)
		}
		w.addIf(api.TopicAudit, sink.Lost > 0, "%s since the node started will never reach the audit sink %s: %s",
			words.Count(sink.Lost, "record"), sink.Name, hints.For(cause.RecordsLost))
	}
}

// sinkMetrics is a Prometheus collector that exports the metrics in sinkTable for each audit sink.
type sinkMetrics struct{ server *Server }

type sinkMetric struct {
	desc  *prometheus.Desc
	kind  prometheus.ValueType
	value func(audit.SinkState) float64
}

func sinkTable() []sinkMetric {
	desc := func(name, help string) *prometheus.Desc {
		return prometheus.NewDesc(name, help, []string{"sink", "mode"}, nil)
	}
	return []sinkMetric{
		{desc("keycustodian_audit_sink_up", "1 if the audit sink accepted the most recent records, otherwise 0."),
			prometheus.GaugeValue,
			func(s audit.SinkState) float64 { return boolToFloat(s.LastError == "") }},
		{desc("keycustodian_audit_sink_behind", "Records waiting for delivery to the audit sink."),
			prometheus.GaugeValue,
			func(s audit.SinkState) float64 { return float64(s.Backlog) }},
		{desc("keycustodian_audit_sink_lost_total", "Records that will never be delivered to the audit sink."),
			prometheus.CounterValue,
			func(s audit.SinkState) float64 { return float64(s.Lost) }},
	}
}

// Describe implements prometheus.Collector.
func (sinkMetrics) Describe(out chan<- *prometheus.Desc) {
	for _, m := range sinkTable() {
		out <- m.desc
	}
}

// Collect implements prometheus.Collector.
func (c sinkMetrics) Collect(out chan<- prometheus.Metric) {
	for _, s := range c.server.parts.Sinks.States() {
		mode := "best-effort"
		if s.Required {
			mode = "required"
		}
		for _, m := range sinkTable() {
			out <- prometheus.MustNewConstMetric(m.desc, m.kind, m.value(s), api.OneLine(s.Name), mode)
		}
	}
}

// withAuditPending returns reply with AuditPending set, if its type has that field. The flag reports that
// a revocation has taken effect, but that its record has not reached a required audit sink.
func withAuditPending(reply any) any {
	switch r := reply.(type) {
	case api.Ack:
		r.AuditPending = true
		return r
	case api.Key:
		r.AuditPending = true
		return r
	case api.Ceremony:
		r.AuditPending = true
		return r
	}
	return reply
}
