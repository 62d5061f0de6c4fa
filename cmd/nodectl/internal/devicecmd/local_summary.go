package devicecmd

import (
	"context"
	"crypto"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/operator/describe"
)

// DeviceSummary describes a device that a command has opened directly.
type DeviceSummary struct {
	Kind      string `json:"kind"`
	Serial    string `json:"serial"`
	Label     string `json:"label"`
	Model     string `json:"model"`
	Firmware  string `json:"firmware"`
	State     string `json:"state"`
	KCV       string `json:"kcv"` // key check value of the DKEK; empty without a login
	Slots     int    `json:"slots"`
	FreeSlots int    `json:"free_slots"` // may be unknownCount
	FreeBytes int    `json:"free_bytes"` // may be unknownCount
	UserTries int    `json:"user_tries"` // unknownCount if not reported, or if the device has no PIN
	SOTries   int    `json:"so_tries"`
	Weakness  string `json:"weakness"` // a known flaw in how the device protects its keys, if any

	// Member reports whether a PKCS #11 token can wrap keys under a DKEK, as a member's device must: yes,
	// partly, no or unknown. MemberWhy is the reason. Both are empty for other kinds of device.
	Member    string `json:"member,omitempty"`
	MemberWhy string `json:"member_why,omitempty"`

	Objects []keySummary `json:"objects"` // nil if listing them requires a login
}

// unknownCount stands for a number of tries, slots or bytes that the device does not report.
const unknownCount = -1

// needsWrapTest reports whether the device is of a kind that may be unable to wrap keys under a DKEK. That
// applies to PKCS #11 tokens, the only devices for which s.Member is set.
func (s DeviceSummary) needsWrapTest() bool { return s.Member != "" }

// IsStateHidden reports whether the device shows its state and label only after a login. s.State is then no hsm.State.
func (s DeviceSummary) IsStateHidden() bool {
	switch hsm.State(s.State) {
	case hsm.Blank, hsm.NoBackup, hsm.SharesMissing, hsm.Ready:
		return false
	}
	return true
}

// keySummary describes a key on a device.
type keySummary struct {
	Slot        uint32 `json:"slot"`
	Type        string `json:"type"`
	Label       string `json:"label"`
	Fingerprint string `json:"fingerprint"` // SHA-256 of the public key, hexadecimal
	Tag         string `json:"tag"`         // opaque value that the host stored with the key, hexadecimal
	// Certificate is true if another program has stored an X.509 certificate with the key.
	Certificate bool `json:"certificate,omitempty"`
}

// stateHidden is displayed in place of information that the device reveals only after a login.
const stateHidden = "not shown without a login"

// Inspect returns a summary of the device, without its KCV. It does not log in, but some devices reveal
// more if the caller has done so.
func Inspect(ctx context.Context, token hsm.Token) (DeviceSummary, error) {
	info, err := token.Info(ctx)
	if err != nil {
		return DeviceSummary{}, err
	}
	s := DeviceSummary{
		Kind: info.Kind, Serial: info.Serial, Label: info.Label, Model: info.Model, Firmware: info.Firmware,
		State: string(info.State), Slots: info.Slots, FreeSlots: info.FreeSlots, FreeBytes: info.FreeBytes,
		UserTries: unknownCount, SOTries: unknownCount, Weakness: token.CurrentWeakness(ctx),
	}
	if info.StateHidden {
		s.State = stateHidden
	}
	if err := s.probeEligibility(ctx, token); err != nil {
		return DeviceSummary{}, err
	}
	if info.State == hsm.Blank {
		objects, err := token.List(ctx) // another program may have stored objects on a blank token
		if errors.Is(err, hsm.ErrNotInitialised) {
			err = nil
		}
		s.Objects = describeObjects(objects)
		return s, err
	}

	tries, err := token.Tries(ctx)
	if err != nil {
		return DeviceSummary{}, err
	}
	s.UserTries, s.SOTries = tries.User, tries.SO
	objects, err := listWithoutLogin(ctx, token)
	if errors.Is(err, hsm.ErrUnsupported) && info.LoggedIn {
		objects, err = token.List(ctx)
	}
	if errors.Is(err, hsm.ErrUnsupported) {
		return s, nil // listing the objects requires a login, so s.Objects remains nil
	}
	s.Objects = describeObjects(objects)
	return s, err
}

// listWithoutLogin lists the device's objects without a login, or returns [hsm.ErrUnsupported].
func listWithoutLogin(ctx context.Context, token hsm.Token) ([]hsm.Object, error) {
	if peeker, ok := token.Device.(hsm.Peeker); ok {
		return peeker.Peek(ctx)
	}
	return nil, hsm.ErrUnsupported
}

// describeObjects converts the objects of a device to the form in which commands show them.
func describeObjects(objects []hsm.Object) []keySummary {
	keys := make([]keySummary, 0, len(objects))
	for _, o := range objects {
		keys = append(keys, keySummary{
			Slot: uint32(o.Slot), Type: string(o.Type), Label: o.Label, Fingerprint: publicFingerprint(o.Public),
			Tag: hex.EncodeToString(o.Tag), Certificate: o.Certificate != nil,
		})
	}
	return keys
}

// publicFingerprint returns the fingerprint of a public key. It returns "" if there is no key,
// or X.509 cannot encode it.
func publicFingerprint(public crypto.PublicKey) string {
	if public == nil {
		return ""
	}
	der, err := keytype.MarshalPublic(public)
	if err != nil {
		return ""
	}
	sum := sha256.Sum256(der)
	return hex.EncodeToString(sum[:])
}

// PrintRows writes the description of the device as rows of a table.
func (s DeviceSummary) PrintRows(w io.Writer) {
	cli.Row(w, "device", s.Kind+" "+s.Serial)
	cli.Row(w, "label", s.Label)
	cli.Row(w, "model", strings.TrimSpace(s.Model+" "+s.Firmware))
	cli.Row(w, "state", s.State)
	cli.Row(w, "DKEK", s.describeDKEK())
	if s.KCV != "" {
		cli.Row(w, "KCV", s.KCV)
	}
	cli.Row(w, "tries left", fmt.Sprintf("PIN %s, SO-PIN %s", formatCount(s.UserTries), formatCount(s.SOTries)))
	cli.Row(w, "free",
		fmt.Sprintf("%s of %d slots, %s bytes", formatCount(s.FreeSlots), s.Slots, formatCount(s.FreeBytes)))
	if s.Weakness != "" {
		cli.Row(w, "weakness", describe.Weakness(s.Weakness))
	}
	if s.Member != "" {
		cli.Row(w, "can be a member", s.describeEligibility())
	}
	if s.Objects == nil {
		cli.Row(w, "keys", stateHidden)
		return
	}
	cli.Row(w, "keys", len(s.Objects))
	for _, o := range s.Objects {
		cli.Row(w, "", fmt.Sprintf("slot %d %s %q", o.Slot, o.Type, o.Label))
		if o.Certificate {
			cli.Row(w, "", fmt.Sprintf("slot %d certificate %q, stored with that key", o.Slot, o.Label))
		}
	}
}

// describeLoss describes the keys that wiping the device would destroy, for the confirmation prompt.
func (s DeviceSummary) describeLoss() string {
	if s.Objects == nil {
		return "all keys on it will be lost unless another device has a verified copy"
	}
	return words.Count(len(s.Objects), "key") + " on it will be lost unless another device has a verified copy"
}

// describeDKEK describes the state of the device's DKEK.
func (s DeviceSummary) describeDKEK() string {
	switch hsm.State(s.State) {
	case stateHidden:
		return stateHidden
	case hsm.Blank:
		return "none"
	case hsm.SharesMissing:
		return "incomplete: shares are missing"
	case hsm.NoBackup:
		if devicekind.Named(s.Kind).SharedWithOthers { // another program may have initialised the token
			return "none: the token has no record of one"
		}
		return "none: initialised without shares, so no key can leave it"
	}
	return "complete"
}

// formatCount formats n in decimal, or returns "unknown" if n is negative.
func formatCount(n int) string {
	if n < 0 {
		return "unknown"
	}
	return fmt.Sprint(n)
}
