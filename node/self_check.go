package node

import (
	"context"
	"errors"

	"github.com/keycustodian/keycustodian/internal/pki/certfile"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/internal/approval"
	"github.com/keycustodian/keycustodian/node/internal/datadir"
	"github.com/keycustodian/keycustodian/node/internal/local"
	"github.com/keycustodian/keycustodian/node/internal/members"
	"github.com/keycustodian/keycustodian/node/internal/selfcheck"
)

// trackNeededFiles tracks the small files without which a node cannot start, or loses a safeguard.
func trackNeededFiles(dir datadir.Dir) *datadir.Tracked {
	return datadir.Track(dir, local.IdentityFile, approval.OperatorsFile, members.MemberListFile,
		members.PeerIndexesFile, stateCopyFile, "releases", "slots")
}

// startSelfCheck starts checking whether the node would still work after a restart.
func (n *Node) startSelfCheck(m *local.Membership) {
	n.checker.Start(m, selfcheck.Subjects{
		Files: n.trackedFiles, Secrets: n.config.SecretSources, IsSealSecret: n.mayBeSealSecret,
		IsEnteredPIN: n.device.MatchesEnteredPIN, VerifyShare: n.shares.Verify,
		Device: n.checkDeviceFile, ScrubDevice: n.scrubDeviceFile, Certificate: n.checkCertificateFiles,
		Rules: n.checkRuleFiles, Settings: n.config.CheckSettings, Warnings: n.api.OwnWarnings,
	})
}

// checkRuleFiles loads the stored approval rules as a start would.
func (n *Node) checkRuleFiles() error {
	_, err := approval.LoadPinnedRules(n.pins)
	return err
}

// mayBeSealSecret reports whether s is the seal secret. While the secret may be changing, it returns true.
func (n *Node) mayBeSealSecret(s *secret.Bytes) bool {
	if !n.mu.TryLock() { // Close holds the lock while it waits for the check
		return true
	}
	defer n.mu.Unlock()
	return n.local.SealSecretEquals(s)
}

// checkDeviceFile checks the file of a software device. It does not contact any other kind of device.
func (n *Node) checkDeviceFile() error {
	if device, ok := n.config.Device.Device.(interface{ CheckFile() error }); ok {
		return device.CheckFile()
	}
	return nil
}

// scrubDeviceFile scrubs the file of a software device.
func (n *Node) scrubDeviceFile(ctx context.Context) (repaired bool, damage error) {
	type scrubber interface {
		ScrubFile(context.Context) (bool, error)
	}
	if device, ok := n.config.Device.Device.(scrubber); ok {
		return device.ScrubFile(ctx)
	}
	return false, nil
}

// checkCertificateFiles loads the API's certificate as a start would. The periodic reload skips files whose content
// has not changed, so it does not notice that they have become unreadable.
func (n *Node) checkCertificateFiles() error {
	if n.certificate == nil || n.certificate.Warning(n.local.Now()) != "" { // the status shows that warning
		return nil
	}
	if pair := certfile.Open(n.config.APICertificateFile, n.config.APICertificateKeyFile); pair.Current() == nil {
		return errors.New("the API's certificate " + pair.Warning(n.local.Now()))
	}
	return nil
}
