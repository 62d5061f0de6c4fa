package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/localdevice"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/settings"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/pkcs11"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/text/words"
	"github.com/keycustodian/keycustodian/node/api"
)

// Verdict classifies the result of one check.
type Verdict string

const (
	VerdictOK        Verdict = "ok"
	VerdictWarning   Verdict = "warning"
	VerdictBroken    Verdict = "broken"
	VerdictUnchecked Verdict = "not checked"
)

// Finding is the result of a check, and the command that fixes the problem.
type Finding struct {
	Check   string  `json:"check"`
	Verdict Verdict `json:"verdict"`
	What    string  `json:"what"`
	Fix     string  `json:"mend,omitempty"`
}

// doctor holds the flags and the environment of "nodectl device doctor".
//
// The command has two groups of checks. [HostEnv] checks how the host reaches a device: through card readers
// or through a PKCS #11 module. [Local] opens the device, if there is one, and checks that device.
type doctor struct {
	host       HostEnv
	local      *Local
	module     string // --module
	tryDefault bool   // --try-default-pins
}

// deviceDoctor returns the command "nodectl device doctor".
func deviceDoctor(a *cli.App, host HostEnv) *cobra.Command {
	d := &doctor{host: host}
	c := &cobra.Command{
		Use: "doctor", Short: "diagnose problems with a device", Args: cobra.NoArgs,
		Long: `Checks that this machine can use an HSM: nodectl's drivers, pcscd, the card readers,
and the card or token in ` + settings.ServiceConfig + `. If root runs the command,
these checks run as the node's user. With --device or --config, it checks that device
instead, and with --module, a PKCS#11 module. It prints each problem with a fix,
changes nothing, and exits with status 1 if a check fails.

No PIN is sent unless you specify a device and pass --try-default-pins, which makes one
login attempt with the well-known default PIN. This requires at least three remaining
tries, and the full number if the device reports its limit. If the device has a
different PIN, the attempt uses up one try, which the next successful login restores.
The SO-PIN is never tested, because a wrong SO-PIN uses up a try permanently.`,
		Example: ` nodectl device doctor
  nodectl device doctor --device smartcard-hsm:serial=DENK0100000 --try-default-pins
  nodectl device doctor --module /usr/lib/softhsm/libsofthsm2.so`,
		RunE: func(c *cobra.Command, _ []string) error {
			// The other process applies the timeout itself, so that it can still report a device that hangs.
			if findings, ok := d.diagnoseAsNode(c.Context(), c.Flag("timeout").Value.String()); ok {
				return reportFindings(a, findings)
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			if !d.local.IsSpecified() && d.module == "" {
				return reportFindings(a, d.diagnoseInstalledNode(ctx))
			}
			return reportFindings(a, d.diagnoseSpecified(ctx))
		},
	}
	d.local = addLocalFlags(a, c)
	c.Flags().StringVar(&d.module, "module", "", "check the PKCS#11 module at `PATH` and its tokens")
	c.Flags().BoolVar(&d.tryDefault, "try-default-pins", false,
		"test whether the device has the well-known default PIN; uses up one PIN try if it does not")
	return c
}

// nodeDeviceFix is the fix for a node's device that has no DKEK. The cluster checks that no key is lost before it
// erases the device, which device init cannot do.
const nodeDeviceFix = localdevice.ReplaceCommand + ". If the node is not in a cluster yet, run nodectl cluster setup"

// restoreTriesHint is the hint for a PIN that has few tries left.
const restoreTriesHint = "log in with the correct PIN to reset the retry counter: nodectl device objects --device URI"

const specifyDeviceHint = "nodectl device doctor --device URI"

// diagnoseSpecified checks the device and the module that the flags name.
func (d *doctor) diagnoseSpecified(ctx context.Context) []Finding {
	deviceFindings := []Finding{{"device", VerdictUnchecked, "no device was specified", specifyDeviceHint}}
	if d.local.IsSpecified() {
		deviceFindings = d.local.diagnose(ctx, d.tryDefault)
	}
	uri, module := d.local.cfg.Device, d.module // diagnose has loaded the configuration by now
	if module == "" {
		module = drivers.ModuleOf(uri)
	}
	switch {
	case devicekind.OfURI(uri).Software: // a software device needs no reader or module
		return deviceFindings
	case module != "":
		return slices.Concat([]Finding{d.host.checkDriver()}, d.host.diagnoseModule(ctx, module), deviceFindings)
	}
	return append(d.host.diagnose(ctx), deviceFindings...)
}

// reportFindings prints the findings. It returns an error if any of them is broken.
func reportFindings(a *cli.App, findings []Finding) error {
	for i := range findings {
		findings[i].Fix = usage.ResolveManualPaths(findings[i].Fix)
	}
	err := a.PrintResult(findings, func(w io.Writer) {
		cli.Header(w, "VERDICT", "CHECK", "FOUND")
		for _, f := range findings {
			cli.Row(w, f.Verdict, f.Check, f.What)
			if f.Fix != "" {
				fmt.Fprintf(w, "  fix: %s\n", api.OneLine(f.Fix))
			}
		}
	})
	if err != nil {
		return err
	}
	verdicts := make([]Verdict, len(findings))
	for i, f := range findings {
		verdicts[i] = f.Verdict
	}
	return ErrorIfBroken(verdicts)
}

// ErrorIfBroken returns an error that counts the broken verdicts, or nil if there are none.
func ErrorIfBroken(verdicts []Verdict) error {
	count := 0
	for _, v := range verdicts {
		if v == VerdictBroken {
			count++
		}
	}
	if count == 0 {
		return nil
	}
	return cli.WithHint("fix the problems in the order listed, then run the command again",
		fmt.Errorf("%d of %d checks failed", count, len(verdicts)))
}

// diagnose opens and checks the device. tryDefault allows a login with the default PIN.
func (l *Local) diagnose(ctx context.Context, tryDefault bool) []Finding {
	token, err := l.Open(ctx)
	if errors.Is(err, errAbsent) {
		return []Finding{l.diagnoseAbsent(ctx, err)}
	}
	if errors.Is(err, hsm.ErrInUse) {
		if finding, ok := l.diagnoseThroughNode(ctx); ok {
			return []Finding{finding}
		}
	}
	if err != nil {
		return []Finding{l.diagnoseOpenError(err)}
	}
	defer token.Close()

	summary, err := Inspect(ctx, token)
	if err != nil {
		return []Finding{{"device", VerdictBroken, err.Error(), l.App.HintFor(l.WithHint(err))}}
	}
	findings := []Finding{{"device", VerdictOK,
		fmt.Sprintf("%s %s, firmware %s", summary.Kind, summary.Serial, summary.Firmware), ""}}
	// An ineligible device is a PKCS #11 token that cannot wrap keys under a DKEK, so it has no DKEK to check.
	if summary.Member != ineligible {
		finding := summary.checkDKEK()
		isEmpty := summary.State == string(hsm.Blank) || summary.State == string(hsm.NoBackup)
		if isEmpty && l.nodeHasRun() {
			finding.Fix = nodeDeviceFix
		}
		findings = append(findings, finding)
	}
	switch {
	case devicekind.Named(summary.Kind).Module: // a PKCS #11 token, whose PINs diagnoseModule reports on
		if tryDefault {
			findings = append(findings, Finding{"default PIN", VerdictUnchecked, "only a card's default PIN is known",
				"if the token still has its vendor's default PIN, change it with the vendor's tool"})
		}
		return append(findings, summary.checkEligibility(token.Capabilities().Types), protectionFinding())
	case summary.State != string(hsm.Blank):
		findings = append(findings, summary.CheckPINTries(), summary.CheckSOPINTries(),
			l.checkDefaultPIN(ctx, token, summary.Serial, tryDefault), summary.defaultSOPINFinding())
	}
	return append(findings, summary.checkMemory(), checkEnrolment(token))
}

// diagnoseOpenError returns the finding for a device that could not be opened.
func (l *Local) diagnoseOpenError(err error) Finding {
	f := Finding{"device", VerdictBroken, err.Error(), l.App.HintFor(err)}
	switch {
	case errors.Is(err, hsm.ErrInUse): // not a fault: a running node holds its device open
		f.Verdict = VerdictUnchecked
	case errors.Is(err, pkcs11.ErrModule):
		f.Verdict, f.Fix = VerdictUnchecked, "fix the module first, as described above"
	case errors.Is(err, pkcs11.ErrNotInFolder): // this error already has a specific hint
	case errors.Is(err, hsm.ErrGone) && devicekind.OfURI(l.cfg.Device).Module:
		f.Fix = noTokenHint
	case errors.Is(err, hsm.ErrGone): // the usual hint would suggest running this same command
		f.Fix = noCardHint
	}
	return f
}

func (s DeviceSummary) checkDKEK() Finding {
	f := Finding{Check: "DKEK", Verdict: VerdictOK, What: s.describeDKEK()}
	switch hsm.State(s.State) {
	case hsm.Blank:
		f.Verdict, f.What, f.Fix = VerdictWarning, "the device is blank",
			"nodectl device init --device URI, then load a DKEK. In a new cluster, use nodectl cluster setup. "+
				"In an existing one, use nodectl device replace"
	case hsm.SharesMissing:
		f.Verdict, f.Fix = VerdictWarning,
			"nodectl cluster setup, for a new cluster. "+
				"If the cluster has a DKEK, run nodectl device replace --node NODE --reason TEXT"
	case hsm.NoBackup: // initialised without a DKEK, so no key can be wrapped
		f.Verdict, f.Fix = VerdictBroken, "nodectl device init --device URI, which deletes its keys"
		if devicekind.Named(s.Kind).SharedWithOthers { // another program has initialised the token
			f.Verdict = VerdictWarning
			f.Fix += "; to preserve other programs' keys, add initialised=yes to the URI"
		}
	case stateHidden: // the device reveals its state only after a login
		f.Verdict, f.Fix = VerdictUnchecked, "nodectl device info --device URI --pin-source SOURCE"
	}
	return f
}

// CheckPINTries examines how many tries the PIN has left.
func (s DeviceSummary) CheckPINTries() Finding {
	f := Finding{Check: "PIN tries", Verdict: VerdictOK, What: formatCount(s.UserTries) + " left"}
	switch s.UserTries {
	case unknownCount:
		f.Verdict, f.What = VerdictUnchecked, "not reported by the device"
	case 0:
		f.Verdict, f.What, f.Fix = VerdictBroken, "the PIN is blocked", "nodectl device pin unblock --device URI"
	case 1, 2:
		f.Verdict, f.Fix = VerdictWarning, restoreTriesHint
	}
	return f
}

// CheckSOPINTries examines how many tries the SO-PIN has left.
func (s DeviceSummary) CheckSOPINTries() Finding {
	const fewTries = 5
	f := Finding{Check: "SO-PIN tries", Verdict: VerdictOK,
		What: formatCount(s.SOTries) + " left for the life of the device"}
	switch {
	case s.SOTries < 0:
		f.Verdict, f.What = VerdictUnchecked, "not reported by the device"
	case s.SOTries == 0:
		f.Verdict, f.What = VerdictBroken, "the SO-PIN is permanently blocked"
		f.Fix = "prepare a blank device (docs/repair/repair-device.md), " +
			"then run nodectl device replace --node NODE --reason TEXT"
	case s.SOTries <= fewTries:
		f.Verdict, f.Fix = VerdictWarning, "find the correct SO-PIN before you try again, or plan to replace the device"
	}
	return f
}

// checkDefaultPIN checks whether the device still has the well-known default PIN. It sends that PIN only
// if try is set and enough tries are left. If the device rejects the PIN, sendGuardedStrict records that on
// disk, so that a later run does not lose another try.
func (l *Local) checkDefaultPIN(ctx context.Context, token hsm.Token, serial string, try bool) Finding {
	f := Finding{
		Check: "default PIN", Verdict: VerdictUnchecked, What: "this check uses up a try if the PIN is not the default",
		Fix: "nodectl device doctor --device URI --try-default-pins",
	}
	if token.PINDerived {
		return Finding{"default PIN", VerdictOK, "the PIN is derived from the seal secret", ""}
	}
	if !try {
		return f
	}

	pin := hsm.NewSecret([]byte(hsm.DefaultPIN))
	defer pin.Wipe()
	err := l.sendGuardedStrict(ctx, serial, userPIN, pin, func() error {
		isDefault, err := hsm.HasDefaultPIN(ctx, token.Device)
		if err == nil && !isDefault {
			err = &hsm.PINError{Left: unknownCount} // makes sendGuardedStrict record the PIN as rejected
		}
		return err
	})
	var wrong *hsm.PINError
	switch {
	case err == nil:
		f.Verdict, f.What, f.Fix = VerdictBroken, "the device still has the well-known default PIN",
			"nodectl device pin change --device URI"
	case errors.As(err, &wrong):
		f.Verdict, f.What, f.Fix = VerdictOK,
			"the PIN is not the default; this check used up one try, which the next successful login restores", ""
	case errors.Is(err, errSentBefore):
		f.What, f.Fix = err.Error(),
			"log in with the correct PIN: nodectl device info --device URI --pin-source SOURCE"
	default:
		f.What, f.Fix = err.Error(), l.App.HintFor(l.WithHint(err))
	}
	return f
}

func (s DeviceSummary) defaultSOPINFinding() Finding {
	return Finding{"default SO-PIN", VerdictUnchecked, "a wrong guess would permanently use up an SO-PIN try",
		"if the SO-PIN may still be the default, change it: nodectl device pin change --so --device URI"}
}

// checkMemory warns if the device has no free slot, or too few free bytes for the largest key. A negative count
// means that the device does not report it.
func (s DeviceSummary) checkMemory() Finding {
	f := Finding{Check: "memory", Verdict: VerdictOK,
		What: fmt.Sprintf("%s of %d slots free, %s bytes", formatCount(s.FreeSlots), s.Slots, formatCount(s.FreeBytes))}
	const rsa4096 = 4 << 10 // space for a key of the largest type and its files
	switch {
	case s.FreeSlots == 0 || (s.FreeBytes >= 0 && s.FreeBytes < rsa4096):
		f.Verdict, f.Fix = VerdictWarning, localdevice.DeviceHint(hsm.ErrFull)
	case s.FreeSlots < 0 && s.FreeBytes < 0:
		f.Verdict, f.What = VerdictUnchecked, "not reported by the device"
	}
	return f
}

// checkEnrolment checks that the device offers some key types. A card offers only those in its enrolment
// record, the file in which "nodectl device enroll" lists the types that the card can wrap and restore.
func checkEnrolment(token hsm.Token) Finding {
	if n := len(token.Capabilities().Types); n > 0 {
		return Finding{"enrolment", VerdictOK,
			fmt.Sprintf("keys of %s can be restored from their backup", words.Count(n, "type")), ""}
	}
	return Finding{"enrolment", VerdictWarning,
		"the device cannot generate keys, because its URI specifies no enrolment file",
		"run nodectl device enroll --device URI --out FILE, then add enrolment=FILE to the URI"}
}
