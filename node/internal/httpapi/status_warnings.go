package httpapi

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
	"github.com/keycustodian/keycustodian/node/internal/device"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/selfcheck"
)

// minProductionMembers is the size of the smallest cluster that can tolerate the loss of a member.
const minProductionMembers = 3

// warnings collects the warnings of a status in the order in which they are added.
type warnings struct {
	texts   []string
	topics  []api.Topic          // topics[i] is the topic of texts[i]
	causes  map[string]api.Cause // keyed by text; not every warning has a cause
	members map[string]string    // keyed by text: the other member that reported a warning about itself
}

// addf appends a formatted warning.
func (w *warnings) addf(topic api.Topic, format string, args ...any) {
	w.addAll(topic, fmt.Sprintf(format, args...))
}

// addIf appends a formatted warning if condition is true.
func (w *warnings) addIf(topic api.Topic, condition bool, format string, args ...any) {
	if condition {
		w.addf(topic, format, args...)
	}
}

// addCause appends a warning with a machine-readable cause, which may be empty.
func (w *warnings) addCause(topic api.Topic, cause api.Cause, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	w.addAll(topic, text)
	if cause != "" {
		w.causes[text] = cause
	}
}

func (w *warnings) addAll(topic api.Topic, texts ...string) {
	for _, text := range texts {
		w.texts = append(w.texts, text)
		w.topics = append(w.topics, topic)
	}
}

// warnings returns the warnings for status, the most urgent first. It also sets the counts in status.Keys that
// depend on the current time. drillDue is the warning that a drill is due, or "".
func (s *Server) warnings(view *fsm.View, status *api.Status, drillDue string) warnings {
	w := warnings{causes: map[string]api.Cause{}, members: map[string]string{}}
	s.localWarnings(&w, view, status)
	cluster, ok := view.Cluster()
	if !ok {
		return w
	}
	s.hostWarnings(&w, view, status.HostLog)
	// No other node can help a sole voter that cannot write, and its own warning names the disk.
	isOtherVoter := func(m *fsm.Member) bool { return m.Voter && m.ID != s.node.ID() }
	isBlockedByDisk := s.node.DiskErr() != nil && !slices.ContainsFunc(slices.Collect(view.Members()), isOtherVoter)
	effect := "this node serves no key"
	if _, isServing := s.node.ServingDeadline(view); isServing {
		effect = "keys remain usable under the last known policy for at most " + words.Duration(cluster.Policy.StaleTime())
	}
	w.addIf(api.TopicQuorum, !status.Quorum && !isBlockedByDisk, "no quorum: changes are refused, and %s", effect)
	w.addIf(api.TopicRebuild, view.Rebuilding(),
		"the rebuild is unfinished, so no key can be used: %s", hints.For(cause.RebuildUnfinished))
	w.addIf(api.TopicRekey, cluster.RekeyDue,
		"no key can be created or rotated, because a restore returned to a replaced DKEK: %s",
		hints.For(cause.RekeyDue))
	facts := s.parts.Survey.Facts(view) // what the members last reported about their shares and devices
	redundancyWarnings(&w, view, status, facts)
	s.restartWarnings(&w, view)
	s.memberWarnings(&w, view, *status)
	s.relayedWarnings(&w, view)
	clocks := s.node.ClockComparison(view)
	w.addAll(api.TopicClock, clocks.Warnings()...)
	s.ceremonyWarnings(&w, view, status, facts)
	w.addIf(api.TopicDrillDue, drillDue != "", "%s", drillDue)
	s.keyWarnings(&w, view, status)

	// Warn about copies of secrets outside the cluster, and about access.
	files := facts.FilesWarning()
	w.addIf(api.TopicEscrow, files != "", "%s", files)
	s.backupWarnings(&w, view, status.Backup)
	missingKeys := safety.MissingKeysWarning(status.Offsite)
	w.addIf(api.TopicBackup, missingKeys != "", "%s", missingKeys)
	s.formerDeviceWarnings(&w, view, status)
	ruleWarnings(&w, view, cluster.Operators, s.node.CurrentLogTime(view))
	clientExpiryWarnings(&w, view, s.node)
	absentClientWarnings(&w, view)
	formerOperatorWarnings(&w, view, status.Keys)

	configurationWarnings(&w, view, cluster, status)
	return w
}

// localWarnings adds the warnings that this node can determine even without the cluster's state.
func (s *Server) localWarnings(w *warnings, view *fsm.View, status *api.Status) {
	if err := s.node.Err(); err != nil {
		w.addf(api.TopicStopped, "this node has stopped: %s", api.Plain(err.Error()))
	}
	s.secondClusterWarnings(w)
	for _, own := range s.OwnWarnings() {
		w.addCause(api.Topic(own.Topic), api.Cause(own.Cause), "on this node: %s", own.Text)
	}
	s.snapshotWarnings(w, view)
	_, unreachable := s.parts.Members.UnreachableMembers()
	w.addIf(api.TopicAddress, len(unreachable) > 0, "no quorum, and no member responds at %s: %s",
		strings.Join(unreachable, ", "),
		hints.For(cause.MembersUnreachable, words.ShellQuote(cmp.Or(s.settings.Socket, "SOCKET"))))
	w.addIf(api.TopicRestored, status.Node.BackupTooOld,
		"changes are refused: %v. Do not erase the nodes' data directories or devices", local.ErrBackupTooOld)
}

// OwnWarnings returns the warnings that concern only this node, and that the other members cannot determine.
func (s *Server) OwnWarnings() (own []selfcheck.Warning) {
	w, view := &warnings{causes: map[string]api.Cause{}}, s.node.View()
	for _, err := range s.lifecycle.Distrust() { // local records that are damaged or contradict the log
		w.addAll(api.TopicRecord, strings.TrimPrefix(err.Error(), "node: "))
	}
	s.ownDeviceWarnings(w, view)
	s.sinkWarnings(w)
	if s.parts.Logins != nil {
		found := s.parts.Logins.Warnings(view)
		for _, warning := range slices.Sorted(maps.Keys(found)) {
			w.addCause(api.TopicLogin, found[warning], "%s", warning)
		}
	}
	s.distanceWarning(w, view)
	certificate := s.lifecycle.CertificateWarning()
	w.addIf(api.TopicCertificate, certificate != "", "the API's certificate %s", certificate)
	w.addIf(api.TopicWeakness, s.lifecycle.CanBeSwapped(), "the node's keys can be written to swap: "+
		"set MemorySwapMax=0 in its systemd unit, give its container no swap, or turn swap off")
	for i, text := range w.texts {
		own = append(own, selfcheck.Warning{Topic: string(w.topics[i]), Cause: string(w.causes[text]), Text: text})
	}
	return own
}

// relayedTopics are the topics of [Server.OwnWarnings]. Programs act on some other topics, such as a missing quorum,
// so a member must not be able to add those to this node's status.
var relayedTopics = []api.Topic{
	api.TopicRecord, api.TopicDevice, api.TopicAudit, api.TopicLogin, api.TopicDistance, api.TopicCertificate,
	api.TopicWeakness,
}

// relayedWarnings adds the warnings that the other members last reported about themselves.
func (s *Server) relayedWarnings(w *warnings, view *fsm.View) {
	for _, m := range local.SortedMembers(view) {
		for _, own := range s.parts.Checker.Report(m.ID).Warnings {
			if topic := api.Topic(own.Topic); slices.Contains(relayedTopics, topic) {
				text := "on " + m.Name + ": " + api.OneLine(own.Text)
				w.addCause(topic, api.Cause(own.Cause), "%s", text)
				w.members[text] = m.Name
			}
		}
	}
}

// ownDeviceWarnings warns about paused writes to this node's device, and about a scratch device that may hold the DKEK.
func (s *Server) ownDeviceWarnings(w *warnings, view *fsm.View) {
	if s.node.SealedErr() != nil {
		return
	}
	if err := s.ceremonies.ScratchErasureErr(); err != nil {
		w.addf(api.TopicDevice, "the scratch device may hold the DKEK: "+
			"store it securely, and plug it in here so that the node can erase it: %s", api.Plain(err.Error()))
	}
	w.addAll(api.TopicDevice, s.device.PauseWarnings(view)...)
}

// redundancyWarnings warns if the cluster has lost too many shares, or could not tolerate a further loss.
func redundancyWarnings(w *warnings, view *fsm.View, status *api.Status, facts safety.Facts) {
	_, hasDKEK := view.ProvenSharing()
	shareLoss := facts.DescribeShareLoss()
	w.addIf(api.TopicLost, shareLoss != "", "%s: %s", shareLoss, facts.RecoveryAdvice())
	w.addIf(api.TopicRestore, hasDKEK && shareLoss == "" && !status.Restore.Possible,
		"if a device failed now, it could not be replaced: %s", status.Restore.Why)
	protectionWarnings(w, status.Protections)
	memberCount := view.Count(fsm.TableMembers)
	remedy := safety.MarginAdvice(status)
	if slices.ContainsFunc(status.Members, func(m api.Member) bool { return m.ReplacedBy != "" }) {
		remedy = "remove the nodes that were replaced, and " + remedy
	}
	// A missing quorum or a shortage of shares has already been reported.
	hasQuorumAndShares := hasDKEK && status.Quorum && facts.DescribeShareShortage() == ""
	w.addIf(api.TopicMargin, memberCount >= minProductionMembers && hasQuorumAndShares && status.CanLose.Nodes == 0,
		"the cluster cannot tolerate the loss of another node: %s", remedy)
	w.addAll(api.TopicShared, device.SharedDeviceWarnings(view)...)
}

// ceremonyWarnings warns about ceremonies that are unfinished or due.
func (s *Server) ceremonyWarnings(w *warnings, view *fsm.View, status *api.Status, facts safety.Facts) {
	for _, c := range status.Ceremonies {
		for _, stuck := range c.Waiting {
			w.addf(api.TopicCeremony, "the %s ceremony %s is waiting for %s: %s", c.Kind, c.ID, stuck.Node, stuck.Why)
		}
	}
	if status.DKEK.Unproven != 0 { // the epoch of a staged sharing
		proven, _ := view.ProvenSharing()
		staged, _ := stagedAfter(view, proven)
		w.addAll(api.TopicDrill, s.unprovenWarning(view, staged, status.DKEK))
	}
	if facts.DescribeShareLoss() != "" {
		return // the remaining warnings would repeat the one about lost shares
	}
	rekeyWarning(w, status.DKEK.Rekey)
	reshare := hints.For(cause.SharesOutdated)
	if len(status.StoppedPlans) > 0 {
		reshare = "first finish or cancel the stopped plan, which may include a reshare"
	}
	// New shares that await their test need a drill, and another reshare would only discard them.
	w.addIf(api.TopicReshare, status.DKEK.ReshareDue != "" && status.DKEK.Unproven == 0,
		"a reshare is due (%s): %s", reshare, status.DKEK.ReshareDue)
}

// keyWarnings adds the warnings about keys, and sets the counts in status.Keys that depend on the current time.
func (s *Server) keyWarnings(w *warnings, view *fsm.View, status *api.Status) {
	w.addIf(api.TopicWeakKeys, status.Keys.Weak > 0, "%s can be guessed: %s. %s",
		words.Count(status.Keys.Weak, "key version"), weakVersionExamples(view, status.Keys.Weak),
		hints.For(cause.KeyGuessable))
	s.deletedInUseWarning(w, view)
	s.dataKeyWarnings(w, view)
	clientDeletionWarning(w, view)
	certificateWarnings(w, view, s.node.AgreedTime(), &status.Keys)
	crlWarning(w, view, s.node.AgreedTime())
	uncertifiedWarning(w, view)
	scheduleWarnings(w, view, s.node.AgreedTime(), &status.Keys)
	encryptionCountWarning(w, view, s.node.AgreedTime())
	limitWarnings(w, view)
	w.addIf(api.TopicCopies, status.Keys.Short > 0,
		"%s on fewer devices than the policy requires. If too few devices are left, such keys cannot be rotated: %s",
		words.Count(status.Keys.Short, "key version is", "key versions are"), hints.For(cause.CopiesShort))
	// A home of a key version is a device that could hold it. OneHome counts the versions with at most one.
	w.addIf(api.TopicCopies, status.Keys.OneHome > 0 && view.Count(fsm.TableMembers) > 1,
		"%s no second compatible device: if the only one fails, "+
			"the version is unusable until another device of that kind is provisioned. %s",
		words.Count(status.Keys.OneHome, "key version has", "key versions have"), hints.For(cause.OneHome))
}

// unprovenWarning explains how to make a staged sharing current. The drill that proves it needs all its holders.
func (s *Server) unprovenWarning(view *fsm.View, staged *fsm.SharingRow, status api.DKEK) string {
	var unreachable []string
	for _, h := range staged.Plan.Holders {
		if !s.node.IsReachable(h.Node) {
			unreachable = append(unreachable, local.MemberName(view, h.Node))
		}
	}
	if len(unreachable) > 0 {
		return fmt.Sprintf("unproven: the new DKEK shares (epoch %d) must pass a drill, which needs every holder, "+
			"but these do not respond: %s. %s", staged.Plan.Epoch, strings.Join(unreachable, ", "),
			hints.For(cause.DrillHoldersDown))
	}
	return fmt.Sprintf("unproven: not every holder has tested the new DKEK shares (epoch %d) yet: %s",
		staged.Plan.Epoch, safety.DrillAdvice(status))
}
