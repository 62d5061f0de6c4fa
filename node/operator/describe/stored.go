package describe

import (
	"encoding/hex"
	"fmt"
	"strings"

	"github.com/keycustodian/keycustodian/internal/cause"
	"github.com/keycustodian/keycustodian/internal/text/phrase"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
	"github.com/keycustodian/keycustodian/node/cluster/safety"
)

// The functions in this file describe values that are stored in the replicated state or signed, and whose words can
// therefore never change. They return any other value as it is.

// weaknesses lists each stored weakness with its description. If two begin at the same place, the first applies.
var weaknesses = strings.NewReplacer(
	phrase.SealBesideDevice,
	"the seal secret is stored next to the device file, so stealing that disk reveals the DKEK",
	phrase.PINExtractsKeys,
	"anyone with this card and its PIN can extract every key",
	phrase.PINExportUntested,
	"the protection of its keys is unknown: key extraction with only the PIN was not tested",
	"the device is gone with this process: it is in memory only", "the device is in memory, and is lost on exit",
	safety.SealInDataDirectory, "stored in the data directory, so any copy reveals ",
	safety.SealOnDataDisk, "stored on the data disk, so stealing the disk reveals ",
	safety.SealDiskReveals, "stealing the data disk reveals ",
	safety.SealUnreadable, "no permission to check its encryption; run ",
	safety.SealBoundToFirmware, "cannot be decrypted after a firmware or dbx update",
	safety.SealCopyUnverified, "no backup copy has been verified",
)

// Weakness describes the stored weaknesses of a device or a seal secret.
func Weakness(stored string) string { return weaknesses.Replace(stored) }

// Warning describes a warning of the cluster's status. A warning about a weakness quotes the stored weakness. Others
// may contain a user's text, and are never altered.
func Warning(topic api.Topic, text string) string {
	if topic == api.TopicWeakness {
		return Weakness(text)
	}
	return text
}

// The details that the state machine stores when it voids a ceremony.
const (
	voidByRecovery = "a recovery began a new incarnation"
	voidByRemoval  = "a holder of the shares that it was to prove was removed: reshare"
	voidByNewEpoch = "it takes shares of epoch %d, and those of epoch %d came into force: open it again"
)

// CeremonyDetail describes why c ended. Only the detail of a void ceremony comes from the state machine. Others may
// be a user's reason, and are never altered.
func CeremonyDetail(c api.Ceremony) string {
	if c.Outcome != "void" {
		return c.Detail
	}
	switch c.Detail {
	case voidByRecovery:
		return "cancelled by a recovery of the cluster"
	case voidByRemoval:
		return "a holder of the new shares was removed before they were verified; " + hints.For(cause.NewHolderRemoved)
	}
	var needed, current uint64
	if _, err := fmt.Sscanf(c.Detail, voidByNewEpoch, &needed, &current); err == nil {
		return fmt.Sprintf("the shares that it needs (epoch %d) were replaced (epoch %d); run the command again",
			needed, current)
	}
	return c.Detail
}

// Intention describes the signed intention of a plan. It omits the hash, which serves only to match a repeated command
// with its plan.
func Intention(signed string) string {
	if hash, ok := strings.CutPrefix(signed, "apply "); ok && isHash(hash) {
		return "apply a file"
	}
	action, options, _ := strings.Cut(signed, " (options ")
	if hash, ok := strings.CutSuffix(options, ")"); ok && isHash(hash) {
		return action
	}
	return signed
}

// isHash reports whether text is at least four bytes in hexadecimal.
func isHash(text string) bool {
	decoded, err := hex.DecodeString(text)
	return err == nil && len(decoded) >= 4
}
