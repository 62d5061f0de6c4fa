package httpapi

import (
	"cmp"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/keycustodian/keycustodian/dkek"
	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/backup"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/replog"
)

// metrics holds a node's Prometheus metrics. It has its own registry, because several nodes may run in
// one process.
type metrics struct {
	registry       *prometheus.Registry
	handler        http.Handler
	requests       *prometheus.CounterVec
	latency        *prometheus.HistogramVec
	deviceOps      *prometheus.CounterVec
	deviceLatency  *prometheus.HistogramVec
	deviceRegistry *prometheus.Registry // contains only deviceOps and deviceLatency, for KeyOperationTotals

	TransitRefusals *prometheus.CounterVec
}

func newMetrics(s *Server) *metrics {
	m := &metrics{
		registry: prometheus.NewRegistry(),
		requests: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "keycustodian_api_requests_total",
			Help: "API requests by route and error code, which is empty on success."},
			[]string{"route", "code"}),
		latency: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "keycustodian_api_request_seconds", Help: "Duration of API requests.",
			Buckets: prometheus.ExponentialBuckets(0.001, 4, 8)}, []string{"route"}),
		deviceOps: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "keycustodian_device_operations_total", Help: "Device operations by kind and whether they failed."},
			[]string{"operation", "failed"}),
		deviceLatency: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "keycustodian_device_operation_seconds", Help: "Duration of device operations.",
			Buckets: prometheus.ExponentialBuckets(0.0001, 4, 10)}, []string{"operation"}),
	}
	m.registry.MustRegister(m.requests, m.latency, m.deviceOps, m.deviceLatency, &gaugeCollector{s}, sinkMetrics{s},
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	m.TransitRefusals = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "keycustodian_transit_refusals_total", Help: "Requests that the Transit port refused by itself.",
	}, []string{"status", "reason"})
	m.registry.MustRegister(m.TransitRefusals)
	m.registry.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "keycustodian_build_info", Help: "1, with the program's version as a label.",
		ConstLabels: prometheus.Labels{"version": buildVersion()},
	}, func() float64 { return 1 }))

	m.deviceRegistry = prometheus.NewRegistry()
	m.deviceRegistry.MustRegister(m.deviceOps, m.deviceLatency)
	m.handler = promhttp.HandlerFor(m.registry, promhttp.HandlerOpts{})
	return m
}

// observeRequest records a completed API request. code is the error code, or empty on success.
func (m *metrics) observeRequest(route, code string, took time.Duration) {
	m.requests.WithLabelValues(route, code).Inc()
	m.latency.WithLabelValues(route).Observe(took.Seconds())
}

// ObserveOperation implements device.Metrics.
func (m *metrics) ObserveOperation(operation string, failed bool, took time.Duration) {
	m.deviceOps.WithLabelValues(operation, strconv.FormatBool(failed)).Inc()
	m.deviceLatency.WithLabelValues(operation).Observe(took.Seconds())
}

// KeyOperationTotals implements device.Metrics. It returns the number of successful key operations, and the
// total duration of all key operations, including failed ones.
func (m *metrics) KeyOperationTotals() (succeeded float64, took time.Duration) {
	families, err := m.deviceRegistry.Gather()
	if err != nil {
		return 0, 0 // not expected: the registry validated both metrics when they were registered
	}
	// Each metric is either a counter or a histogram. The getter for the other type yields 0.
	for _, family := range families {
		for _, metric := range family.GetMetric() {
			labels := map[string]string{}
			for _, l := range metric.GetLabel() {
				labels[l.GetName()] = l.GetValue()
			}
			if slices.Contains(keyOperations, labels["operation"]) {
				if labels["failed"] == "false" {
					succeeded += metric.GetCounter().GetValue()
				}
				took += time.Duration(metric.GetHistogram().GetSampleSum() * float64(time.Second))
			}
		}
	}
	return succeeded, took
}

// keyOperations lists the device operations that use a key or generate random bytes.
var keyOperations = []string{"sign", "decrypt", "ecdh", "seal", "open", "cmac", "random"}

// gaugeCollector is a prometheus.Collector that reads the node's state at each scrape.
type gaugeCollector struct{ server *Server }

// A gauge defines a metric without labels, and the function that computes its value.
type gauge struct {
	name, help string
	value      func(g *gaugeInput) float64
}

// gaugeInput holds the data from which the gauges of one scrape are computed.
type gaugeInput struct {
	view         *fsm.View
	log          replog.Stats
	stateAge     float64     // in seconds; -1 if the node has had no contact with a quorum
	backupAge    float64     // in seconds; -1 if no backup is known, or if the newest predates the DKEK
	offsite      api.Offsite // the changes since the newest backup that is stored outside the cluster
	status       api.Status
	maxRoundTrip time.Duration
	health       api.Health
	keys         api.KeyCounts
	rekey        api.Rekey           // zero if no rekey has begun
	self         *fsm.Member         // nil if the view does not contain this node
	keyLoading   device.LoadProgress // progress of loading the wrapped keys into this node's device
	quarantined  int                 // number of quarantined objects in the device
	utilisation  device.Utilisation
	clocks       local.ClockComparison
	device       *device.Health // nil before the first health check
	disk         *api.Disk      // nil if the disk usage is unavailable
	deviceUsable bool
	drills       api.Drills
	now          time.Time
	expiring     []*fsm.Client // see clientsNearExpiry
	ceremonies   int           // number of open ceremonies
	reachable    int           // number of reachable members, including this node
	gossipScore  int           // the gossip protocol's health score for this node; 0 is healthy
}

func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// gaugeTable returns the gauges that have no labels. Where 0 is a valid measurement, -1 means "no value".
func gaugeTable() []gauge {
	return []gauge{
		{"keycustodian_ready", "1 if this node can use keys.",
			func(g *gaugeInput) float64 { return boolToFloat(g.health.Ready) }},
		{"keycustodian_sealed", "1 if this node is sealed.",
			func(g *gaugeInput) float64 { return boolToFloat(g.health.State == api.StateSealed) }},
		{"keycustodian_quorum", "1 if this node is in contact with a quorum.",
			func(g *gaugeInput) float64 { return boolToFloat(g.health.Quorum) }},
		{"keycustodian_state_age_seconds", "Time since this node's last contact with a quorum; -1 if it has had none.",
			func(g *gaugeInput) float64 { return g.stateAge }},
		{"keycustodian_backup_age_seconds",
			"Age of the newest scheduled or downloaded backup; -1 if none is known, or if it predates the DKEK.",
			func(g *gaugeInput) float64 { return g.backupAge }},
		{"keycustodian_offsite_missing_versions", "Key versions that are in no off-site backup.",
			func(g *gaugeInput) float64 { return float64(g.offsite.Versions) }},
		{"keycustodian_offsite_missing_changes", "Changes other than new key versions that are in no off-site backup.",
			func(g *gaugeInput) float64 { return float64(g.offsite.Changes) }},
		{"keycustodian_offsite_lag_seconds", "Age of the oldest change that is in no off-site backup; 0 if none.",
			func(g *gaugeInput) float64 { return max(0, g.now.Sub(cmp.Or(g.offsite.Since, g.now)).Seconds()) }},
		{"keycustodian_raft_leader", "1 if this node is the leader.",
			func(g *gaugeInput) float64 { return boolToFloat(g.log.State == "leader") }},
		{"keycustodian_raft_term", "Current Raft term.", func(g *gaugeInput) float64 { return float64(g.log.Term) }},
		{"keycustodian_raft_applied_index", "Index of the last applied log entry.",
			func(g *gaugeInput) float64 { return float64(g.log.AppliedIndex) }},
		{"keycustodian_raft_last_index", "Index of the last stored log entry.",
			func(g *gaugeInput) float64 { return float64(g.log.LastIndex) }},
		{"keycustodian_raft_lag", "Committed log entries that are not applied yet.", func(g *gaugeInput) float64 {
			return max(0, float64(g.log.CommitIndex)-float64(g.log.AppliedIndex))
		}},
		{"keycustodian_raft_store_bytes", "Size of the Raft log file.",
			func(g *gaugeInput) float64 { return float64(g.log.StoreBytes) }},
		{"keycustodian_clock_ahead_seconds",
			"Offset of this node's clock from the median of the members' clocks; negative if behind.",
			func(g *gaugeInput) float64 { return -g.clocks.MedianOffset.Seconds() }},
		{"keycustodian_log_time_ahead_seconds", "How far the Raft log's time is ahead of the members' median clock.",
			func(g *gaugeInput) float64 { return max(0, g.clocks.LogTimeSkew.Seconds()) }},
		{"keycustodian_command_version", "Newest version of the Raft commands that the cluster may write.",
			func(g *gaugeInput) float64 {
				cluster, ok := g.view.Cluster()
				if !ok {
					return 0
				}
				return float64(cluster.Version)
			}},
		{"keycustodian_members", "Members of the cluster.",
			func(g *gaugeInput) float64 { return float64(g.view.Count(fsm.TableMembers)) }},
		{"keycustodian_members_reachable", "Members that this node can reach, including itself.",
			func(g *gaugeInput) float64 { return float64(g.reachable) }},
		{"keycustodian_members_serving", "Members that are known to serve key operations, including this one.",
			func(g *gaugeInput) float64 { return float64(g.status.Availability.Working) }},
		{"keycustodian_round_trip_seconds",
			"Longest round trip from this node to a reachable member; 0 if none was measured.",
			func(g *gaugeInput) float64 { return g.maxRoundTrip.Seconds() }},
		{"keycustodian_can_lose_nodes", "Nodes that can be lost while a quorum and enough shares remain.",
			func(g *gaugeInput) float64 { return float64(g.status.CanLose.Nodes) }},
		{"keycustodian_can_lose_operators",
			"Operator keys that can be lost while enough remain for ceremonies and for every approval rule.",
			func(g *gaugeInput) float64 { return float64(g.status.CanLose.Operators) }},
		{"keycustodian_keys", "Number of keys, regardless of their versions.",
			func(g *gaugeInput) float64 { return float64(g.keys.Keys) }},
		{"keycustodian_key_versions", "Key versions that are not destroyed.",
			func(g *gaugeInput) float64 { return float64(g.keys.Versions) }},
		{"keycustodian_key_versions_short", "Key versions on fewer devices than their policy requires.",
			func(g *gaugeInput) float64 { return float64(g.keys.Short) }},
		{"keycustodian_key_versions_on_demand",
			"Key versions with too few copies that full devices load on demand; not counted in key_versions_short.",
			func(g *gaugeInput) float64 { return float64(g.keys.OnDemand) }},
		{"keycustodian_key_versions_one_home", "Key versions that at most one device can hold.",
			func(g *gaugeInput) float64 { return float64(g.keys.OneHome) }},
		{"keycustodian_key_versions_weak", "Key versions that can be guessed, and must be replaced.",
			func(g *gaugeInput) float64 { return float64(g.keys.Weak) }},
		{"keycustodian_key_versions_older", "Key versions that are older than the DKEK.",
			func(g *gaugeInput) float64 { return float64(g.keys.Older) }},
		{"keycustodian_key_versions_not_rewrapped", "Key versions that are wrapped only under the former DKEK.",
			func(g *gaugeInput) float64 { return float64(g.rekey.NotRewrapped) }},
		{"keycustodian_rekey_step",
			"Pending step of a rekey: 1 deal, 2 rewrap, 3 refill, 4 drop, 5 retire; 0 if none.",
			func(g *gaugeInput) float64 { return float64(g.rekey.Number) }},
		{"keycustodian_rekey_devices", "Members whose devices still have the former DKEK.",
			func(g *gaugeInput) float64 { return float64(len(g.rekey.NotRefilled)) }},
		{"keycustodian_key_certificates_expiring",
			"Certificates of keys in use that are in the last sixth of their lifetime and expire within 90 days.",
			func(g *gaugeInput) float64 { return float64(g.keys.Expiring) }},
		{"keycustodian_key_certificates_expired", "Expired certificates of keys in use.",
			func(g *gaugeInput) float64 { return float64(g.keys.Expired) }},
		{"keycustodian_clients_ending", "Clients in the last sixth of their lifetime that expire within 30 days.",
			func(g *gaugeInput) float64 { return float64(len(g.expiring)) }},
		{"keycustodian_keys_overdue",
			"Keys whose scheduled rotation is more than half an hour late.",
			func(g *gaugeInput) float64 { return float64(g.keys.Overdue) }},
		{"keycustodian_ceremonies_open", "Ceremonies that have not finished.",
			func(g *gaugeInput) float64 { return float64(g.ceremonies) }},
		{"keycustodian_drill_age_seconds", "Time since the last successful drill; -1 if none is known.",
			func(g *gaugeInput) float64 {
				if g.drills.Last == nil {
					return -1
				}
				return max(0, g.now.Sub(g.drills.Last.At).Seconds())
			}},
		{"keycustodian_drill_every_seconds",
			"Interval from a successful drill to the next scheduled one; 0 without a schedule.",
			func(g *gaugeInput) float64 { return float64(g.drills.EverySeconds) }},
		{"keycustodian_drill_waiting", "1 if a scheduled drill is waiting for approval.",
			func(g *gaugeInput) float64 { return boolToFloat(g.drills.Waiting != "") }},
		{"keycustodian_restore_wanted", "Key versions that this node's device should hold.",
			func(g *gaugeInput) float64 { return float64(g.keyLoading.Total - g.keyLoading.Unable) }},
		{"keycustodian_restore_done",
			"Key versions in this node's device that have been verified since the node started.",
			func(g *gaugeInput) float64 { return float64(g.keyLoading.Done) }},
		{"keycustodian_restore_failed", "Key versions that this node's device has failed to load or verify.",
			func(g *gaugeInput) float64 { return float64(g.keyLoading.Failed) }},
		{"keycustodian_device_usable", "1 if this node's device can perform key operations.",
			func(g *gaugeInput) float64 { return boolToFloat(g.deviceUsable) }},
		{"keycustodian_device_waiting", "Key operations queued for the device.",
			func(g *gaugeInput) float64 { return float64(g.utilisation.Waiting) }},
		{"keycustodian_device_under_way",
			"Key operations in progress in the device; a recent average for a software device.",
			func(g *gaugeInput) float64 { return float64(g.utilisation.InFlight) }},
		{"keycustodian_device_at_once", "Key operations that the device can run concurrently.",
			func(g *gaugeInput) float64 { return float64(g.utilisation.Concurrency) }},
		{"keycustodian_device_capacity",
			"Key operations per second that the device can perform with its recent workload; -1 if unknown.",
			func(g *gaugeInput) float64 {
				if g.utilisation.Capacity == 0 {
					return -1
				}
				return g.utilisation.Capacity
			}},
		{"keycustodian_device_free_slots", "Minimum number of further keys that fit in the device; -1 if unknown.",
			func(g *gaugeInput) float64 {
				if g.device == nil {
					return -1
				}
				return float64(g.device.Info.FreeSlots)
			}},
		{"keycustodian_device_free_bytes", "Free key memory in the device; -1 if unknown.",
			func(g *gaugeInput) float64 {
				if g.device == nil {
					return -1
				}
				return float64(g.device.Info.FreeBytes)
			}},
		{"keycustodian_device_pin_tries",
			"PIN attempts that remain before the device is blocked; -1 if unknown.",
			func(g *gaugeInput) float64 {
				if g.device == nil || g.device.Info.State == hsm.Blank { // a blank device has no PIN yet
					return -1
				}
				return float64(g.device.Tries.User)
			}},
		{"keycustodian_disk_free_bytes", "Disk space available in the data directory; -1 if unknown.",
			func(g *gaugeInput) float64 {
				if g.disk == nil {
					return -1
				}
				return float64(g.disk.Free)
			}},
		{"keycustodian_gossip_score", "Gossip health score; 0 is healthy. " +
			"It rises if other members do not respond or consider this node dead.", func(g *gaugeInput) float64 {
			return float64(g.gossipScore)
		}},
		{"keycustodian_device_aside", "Unknown objects that are quarantined in the device.",
			func(g *gaugeInput) float64 { return float64(g.quarantined) }},
		{"keycustodian_dkek_epoch", "Epoch (generation) of the current DKEK shares; 0 without a DKEK.",
			func(g *gaugeInput) float64 {
				proven, ok := g.view.ProvenSharing()
				if !ok {
					return 0
				}
				return float64(proven.Plan.Epoch)
			}},
		{"keycustodian_share_healthy",
			"1 if this node's current DKEK share was unsealed and verified; -1 if the node is not a holder.",
			func(g *gaugeInput) float64 {
				proven, ok := g.view.ProvenSharing()
				if !ok || g.self == nil {
					return 0
				}
				if !slices.ContainsFunc(proven.Plan.Holders, func(h dkek.Holder) bool { return h.Node == g.self.ID }) {
					return -1
				}
				return boolToFloat(g.self.Share != nil && local.ShareBelongsTo(g.self.Share, proven) && g.self.Share.OK)
			}},
	}
}

// Describe implements prometheus.Collector.
func (g *gaugeCollector) Describe(out chan<- *prometheus.Desc) {
	for _, gauge := range gaugeTable() {
		out <- prometheus.NewDesc(gauge.name, gauge.help, nil, nil)
	}
	out <- coverageDesc()
	out <- gossipDesc()
	out <- warningsDesc()
	out <- protectionDesc()
}

func warningsDesc() *prometheus.Desc {
	return prometheus.NewDesc("keycustodian_warnings",
		"Warnings in the status of this node, by topic; cluster status shows their text.", []string{"topic"}, nil)
}

// warningTopics lists the topics of warnings in the order of the status. A topic without warnings is
// exported as 0, so that a dashboard shows when a warning began.
var warningTopics = []api.Topic{
	api.TopicStopped, api.TopicRecord, api.TopicAudit, api.TopicDistance, api.TopicRestored, api.TopicLeader,
	api.TopicHost, api.TopicQuorum, api.TopicLost, api.TopicRestore, api.TopicMargin, api.TopicShared, api.TopicReach,
	api.TopicAddress, api.TopicRemoval, api.TopicReplaced, api.TopicSealed, api.TopicDevice, api.TopicUnready,
	api.TopicDisk, api.TopicClock, api.TopicCeremony, api.TopicDrill, api.TopicReshare, api.TopicDrillDue,
	api.TopicWeakKeys, api.TopicCopies, api.TopicEscrow, api.TopicBackup, api.TopicRule, api.TopicWeakness,
	api.TopicCertificate, api.TopicFormerDevice, api.TopicSecondCluster, api.TopicFormerOperator,
	api.TopicKeyCertificate, api.TopicRotation, api.TopicLimit, api.TopicRekey, api.TopicKeyClients, api.TopicSnapshot,
	api.TopicDeletedInUse, api.TopicDeletedByClient, api.TopicClientEnd, api.TopicLogin, api.TopicProtection,
	api.TopicRebuild, api.TopicRestart,
}

func gossipDesc() *prometheus.Desc {
	return prometheus.NewDesc("keycustodian_gossip_members",
		"Other members by their state in the gossip protocol: alive or dead.", []string{"state"}, nil)
}

func coverageDesc() *prometheus.Desc {
	return prometheus.NewDesc("keycustodian_device_keys",
		"Key versions that a member's device is known to hold.", []string{"member"}, nil)
}

// Collect implements prometheus.Collector. It uses the members' cached reports instead of querying them.
func (g *gaugeCollector) Collect(out chan<- prometheus.Metric) {
	s, n := g.server, g.server.node

	// Gather the data for this scrape.
	in := &gaugeInput{view: n.View(), health: s.Health(), stateAge: s.stateAge(false /* fresh */),
		disk: datadir.DiskUsage(s.settings.Dir), gossipScore: n.GossipScore()}
	in.status, in.maxRoundTrip = s.cachedStatus(in.view, false /* fresh */), s.longestRoundTrip()
	in.clocks, in.backupAge = n.ClockComparison(in.view), -1
	// Before lists the events that a backup predates. A backup from before the DKEK (device key encryption key) was
	// created cannot be restored, so it counts as no backup.
	if newest := in.status.Backup; newest != nil && !slices.Contains(newest.Before, backup.BeforeDKEK) {
		in.backupAge = max(0, n.AgreedTime().Sub(newest.At).Seconds())
	}
	in.ceremonies = len(in.status.Ceremonies)
	in.drills, _ = s.parts.Drills.Status(in.view)
	in.now = n.AgreedTime()
	in.expiring, _ = clientsNearExpiry(in.view, n)
	in.offsite = *cmp.Or(in.status.Offsite, &api.Offsite{})
	in.keys, in.rekey = in.status.Keys, *cmp.Or(in.status.DKEK.Rekey, &api.Rekey{})
	if m, err := n.Membership(); err == nil {
		in.log = m.Log.Stats()
		in.self, _ = in.view.Member(n.ID())
		in.keyLoading, in.quarantined = s.device.RestoreProgress(), len(s.device.Slots().Summary().Quarantined)
		in.utilisation = s.device.Utilisation()
		in.device, in.deviceUsable = s.device.Health(), s.device.CheckUsableIn(in.view) == nil
	}

	gossipCounts := map[string]int{"alive": 0, "dead": 0}
	for m := range in.view.Members() {
		if n.IsReachable(m.ID) {
			in.reachable++
		}
		switch {
		case m.ID == n.ID(): // only other members are counted
		case n.IsAliveInGossip(m.ID):
			gossipCounts["alive"]++
		default:
			gossipCounts["dead"]++
		}
	}

	// Emit the metrics.
	for state, count := range gossipCounts {
		out <- prometheus.MustNewConstMetric(gossipDesc(), prometheus.GaugeValue, float64(count), state)
	}
	for _, gauge := range gaugeTable() {
		out <- prometheus.MustNewConstMetric(prometheus.NewDesc(gauge.name, gauge.help, nil, nil),
			prometheus.GaugeValue, gauge.value(in))
	}

	counts := map[api.Topic]int{}
	for i, topic := range in.status.Topics {
		if in.status.WarningMembers[in.status.Warnings[i]] == "" { // each member exports its own warnings
			counts[topic]++
		}
	}
	for _, topic := range warningTopics {
		out <- prometheus.MustNewConstMetric(warningsDesc(),
			prometheus.GaugeValue, float64(counts[topic]), string(topic))
	}
	collectProtections(out, in.status.Protections)
	covered := in.view.VersionsPerNode()
	for m := range in.view.Members() {
		out <- prometheus.MustNewConstMetric(coverageDesc(), prometheus.GaugeValue, float64(covered[m.ID]), m.Name)
	}
}
