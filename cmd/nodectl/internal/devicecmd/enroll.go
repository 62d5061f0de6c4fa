package devicecmd

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/secret"
)

// enrollCmd holds the flags and state of "nodectl device enroll".
//
// Enrolment tests which key types a device can wrap and then restore, and writes the result to a record
// that the device's URI can name. The test needs a DKEK. With --scratch, a device that has none gets a
// random, throw-away one.
//
// The report is a separate, optional output: an anonymised description of the run, for a bug report.
//
// A variable named token is an [hsm.Token]: a device of any kind, with the sources of its PINs. In comments,
// "card" means a SmartCard-HSM, and "token" means a PKCS #11 token.
type enrollCmd struct {
	initCmd            // initialises the device if --scratch requires that
	recordPath  string // --out: the path of the record
	role        string // --blank: roleDevice or roleScratch, or empty without the flag
	host        HostEnv
	typeNames   []string
	scratch     bool
	scratchDKEK *secret.Bytes // the XOR of the throw-away shares that this run imported; nil if it imported none
	reportFile  string
	report      enrol.Report // filled in during every run, but written only with --report
}

// deviceEnroll returns the command "nodectl device enroll".
func deviceEnroll(a *cli.App, host HostEnv) *cobra.Command {
	e := enrollCmd{host: host}
	c := &cobra.Command{
		Use:   "enroll --device URI --out FILE",
		Short: "test which key types a device can back up and restore",
		Args: func(c *cobra.Command, args []string) error {
			if e.role != "" {
				return nil // RunE explains the likely mistake
			}
			return cobra.NoArgs(c, args)
		},
		Long: `Tests which key types a device can back up and restore, and writes the result to
FILE. Add enrolment=FILE to the device's URI afterwards: the device then generates
only the types that passed. A smartcard-hsm: device generates no keys without the
file. For a pkcs11: device, the file is optional. It is valid only for this serial
number and firmware version.

For each type, the command generates a key in a free slot, uses it, wraps it and
deletes it. It then restores the key, tests it and deletes it again. This is needed
because some devices have reported success for RSA keys that they did not import.
The test takes minutes on real hardware, mostly for RSA; use --types to test fewer
types. If the command is killed, the next run removes its test keys.

The device must have a DKEK (device key encryption key). A member's device already has
one, but you must stop its node first. For a blank or newly initialised device, pass
--scratch to load a throw-away DKEK. It remains until nodectl device init or device
replace reinitialises the device. Do not create keys under it: they cannot be restored.

After loading a throw-away DKEK into an empty card, the command also tests whether the
PIN alone is enough to extract keys: it clears the DKEK, imports another, and wraps a
key. If that works, the status of the card's cluster shows it as a weakness.

With --blank, the command prepares a card for a node. It finds the only blank card,
generates its PINs, initialises and tests it, and erases the throw-away DKEK. The SO-PIN
is created in the file that --so-pin-source names, unless that exists: choose a removable
disk. The PIN and the enrolment are stored beside the --config file, which receives the
card's URI and need not exist yet. --blank=scratch prepares the node's scratch card. A
used card requires --device, its current SO-PIN and a confirmation. So does a card that
an interrupted run has initialised. If --device names the node's scratch card, that card
becomes its device, with new PINs. To share a scratch card with another node, copy its
three files there, and repeat --blank=scratch.

With --report, the command also tests behaviour that the developers could not verify
without hardware, which takes about twice as long. This requires --scratch and a device
with no DKEK and no keys. The report is written even if the enrolment fails. It has
no secret, serial number, label or path, so you can paste it into a bug report.

After Ctrl-C, the command waits for the device and deletes its test key. A second Ctrl-C
exits at once, and leaves that key for the next enrolment to delete.`,
		Example: `  nodectl device enroll --blank --config /etc/keycustodian/config.yaml ` +
			`--so-pin-source file:/media/usb/node-a.so-pin
  nodectl device enroll --blank=scratch --config /etc/keycustodian/config.yaml
  nodectl device enroll --device smartcard-hsm:serial=DENK0100000 --out /etc/keycustodian/enrolment.json --scratch
  nodectl device enroll --config /etc/keycustodian/config.yaml --out enrolment.json --types rsa-2048,ecdsa-p256,aes-256
  nodectl device enroll --device smartcard-hsm:serial=DENK0100000 --out enrolment.json --scratch --report report.md`,
		RunE: func(c *cobra.Command, args []string) error {
			if len(args) > 0 {
				return usage.Errorf("--blank takes no separate argument: for a scratch card, write --blank=scratch")
			}
			if e.role == "" && !c.Flags().Changed("out") { // --blank can derive the path from --config
				return usage.Errorf(`required flag(s) "out" not set`)
			}
			ctx, cancel := a.Context(c)
			defer cancel()
			// After an interrupt, the command still deletes its test key. That can take ten minutes if the device
			// is generating the key or hangs, so let a second interrupt end the process.
			stop := context.AfterFunc(c.Context(), func() { signal.Reset(os.Interrupt) })
			defer stop()
			e.report.Program = "nodectl " + c.Root().Version
			return e.run(ctx)
		},
	}
	e.Local = addLocalFlags(a, c).WithPINFlags(c)
	e.forEnrolment = true
	e.options = hsm.InitOptions{Shares: 1}
	c.Flags().StringVar(&e.recordPath, "out", "", "write the enrolment record to `FILE`")
	c.Flags().StringSliceVar(&e.typeNames, "types", nil,
		"comma-separated key `TYPES` to test; by default all that the device may support")
	cli.RejectEmpty(c, "types")
	c.Flags().BoolVar(&e.scratch, "scratch", false, "load a throw-away DKEK for the test if the device has no DKEK")
	c.Flags().StringVar(&e.soPINSource, "so-pin-source", "",
		"the SO-PIN of a device that --scratch or --blank initialises, "+pinSourceHelp)
	c.Flags().StringVar(&e.reportFile, "report", "",
		"run additional hardware tests, and write a report without serial numbers to `FILE`")
	c.Flags().StringVar(&e.role, "blank", "",
		"prepare a blank card as a node's device; `ROLE` is optional: --blank=scratch prepares its scratch card")
	c.Flags().Lookup("blank").NoOptDefVal = roleDevice
	c.Flags().StringVar(&e.confirmedSerial, "yes", "",
		"with --blank, erase a used card without a prompt if its serial number is `SERIAL`")
	cli.RejectEmpty(c, "blank", "yes")
	cli.MarkOutputFlags(c, "out", "report")
	return c
}

func (e *enrollCmd) run(ctx context.Context) error {
	wanted, err := e.parseTypes()
	if err != nil {
		return err
	}
	if e.role != "" {
		return e.enrolBlank(ctx, wanted)
	}
	if err := cli.CheckWritable(e.recordPath); err != nil { // fail before the test, not minutes later
		return err
	}
	if e.reportFile != "" {
		return e.enrolWithReport(ctx, wanted)
	}
	return e.enrol(ctx, wanted)
}

// enrol tests the wanted key types, or all that the device may support if wanted is nil, and saves the
// record. It updates e.report.Stage at each step, so that a report can show where a failure occurred.
func (e *enrollCmd) enrol(ctx context.Context, wanted []hsm.KeyType) error {
	defer func() { e.scratchDKEK.Wipe() }()
	e.report.Stage = "opening the device"
	token, err := e.Open(ctx)
	if err != nil {
		return err
	}
	defer token.Close()

	e.report.Stage, e.report.Capabilities = "logging in and loading a DKEK", token.Capabilities()
	if err := e.prepare(ctx, token); err != nil {
		return err
	}
	record, err := e.runTests(ctx, token, wanted)
	if err != nil {
		return err
	}
	return e.save(record)
}

// runTests tests a device that is logged in and has a DKEK, and returns its enrolment record.
func (e *enrollCmd) runTests(ctx context.Context, token hsm.Token, wanted []hsm.KeyType) (enrol.Record, error) {
	if wanted == nil {
		wanted = token.Capabilities().Types
	}
	e.report.Stage = "testing the types of key"
	record, err := e.probe(ctx, token, wanted)
	if err != nil {
		return record, e.WithHint(err)
	}
	if len(record.Types()) == 0 {
		hint := "use another device: a cluster cannot store keys in this one"
		if len(e.typeNames) > 0 {
			hint = "omit --types to test all types that the device may support"
		}
		return record, cli.WithHint(hint, e.noneRestoredError(record))
	}

	if err := e.runReportTests(ctx, token); err != nil {
		return record, e.WithHint(err)
	}
	err = e.testPINExport(ctx, token, &record)
	return record, err
}

// save writes the record to the --out file and prints it.
func (e *enrollCmd) save(record enrol.Record) error {
	e.report.Stage = "writing the enrolment"
	old, _ := os.Stat(e.recordPath) // nil if the file does not exist
	if err := record.Write(e.recordPath); err != nil {
		return err
	}
	e.App.WarnIfAccessChanged(e.recordPath, old)
	path, err := filepath.Abs(e.recordPath) // the node has a different working directory
	if err != nil {
		path = e.recordPath
	}
	e.App.Infof("%d of %d key types can be restored; to use them, add enrolment=%s to the device's URI",
		len(record.Types()), len(record.Results), path)
	return e.App.PrintResult(record, func(w io.Writer) { printRecord(w, record) })
}

func printRecord(w io.Writer, record enrol.Record) {
	cli.Header(w, "TYPE", "RESTORABLE", "FAILED AT", "WHY")
	for _, r := range record.Results {
		cli.Row(w, r.Type, cli.YesNo(r.Back), r.Step, r.Why)
	}
}

// noneRestoredError returns the error for a device on which every tested key type failed.
func (e *enrollCmd) noneRestoredError(record enrol.Record) error {
	text := fmt.Sprintf("%s %s: %v", record.Kind, record.Serial, enrol.ErrNoneRestored)
	for _, r := range record.Results {
		text += fmt.Sprintf("; %s: %s: %s", r.Type, r.Step, r.Why)
	}
	return errors.New(text)
}

// parseTypes returns the types that --types names, or nil without the flag.
func (e *enrollCmd) parseTypes() ([]hsm.KeyType, error) {
	var types []hsm.KeyType
	for _, name := range e.typeNames {
		t, err := hsm.ParseKeyType(strings.TrimSpace(name))
		if err != nil {
			return nil, &usage.Error{Cause: err}
		}
		types = append(types, t)
	}
	return types, nil
}

// prepare logs in to the device and ensures that it has a DKEK, initialising the device first if
// necessary. It returns an error if the device cannot be enrolled with the given flags.
func (e *enrollCmd) prepare(ctx context.Context, token hsm.Token) error {
	info, err := token.Info(ctx)
	if err != nil {
		return e.WithHint(err)
	}
	e.report.Info = info

	// A PKCS #11 token that is already initialised reveals its capabilities only after a login, so log in first
	// in these two cases:
	//
	//   - The URI has initialised=yes, which is why the driver needs no SO-PIN.
	//   - The device is of a kind that other programs may initialise, and its state is NoBackup. For such a kind,
	//     that state means that the device has PINs, but not the driver's record of a DKEK.
	declaredInitialised := !hsm.NeedsSOPIN(token.Device)
	initialisedByOthers := info.State == hsm.NoBackup && devicekind.Named(info.Kind).SharedWithOthers
	options, loggedIn := e.options, false
	if declaredInitialised || initialisedByOthers {
		if options.PIN, err = e.readPINAndLogin(ctx, token, e.PIN, token.PIN, "PIN"); err != nil {
			return err
		}
		defer options.PIN.Wipe()
		if info, err = token.Info(ctx); err != nil {
			return e.WithHint(err)
		}
		loggedIn = true
	}
	if e.report.Info.StateHidden { // such a device shows Ready until a login, so report the latest state
		e.report.Info = info
	}
	if err := e.checkReportAllowed(ctx, token); err != nil { // --report requires an empty device without a DKEK
		return err
	}
	if err := e.checkCanEnrol(ctx, token, info); err != nil {
		return err
	}

	// Another process may have initialised the device without importing the DKEK shares. A card can still
	// import them, and so can a token with initialised=yes, which is logged in by now. Any other token must be
	// initialised again, because its driver collects the shares in the memory of the initialising process.
	cannotImport := !loggedIn && info.State == hsm.SharesMissing && devicekind.Named(info.Kind).HostKeepsShares
	if info.State == hsm.Blank || cannotImport {
		return e.initialiseWithDKEK(ctx, token, info, options, loggedIn)
	}
	if !loggedIn {
		if err := e.Login(ctx, token); err != nil {
			return err
		}
	}
	return e.ensureDKEK(ctx, token)
}

// initialiseWithDKEK initialises the device, logs in and loads a throw-away DKEK. If loggedIn is set, options
// already contains the PIN. Otherwise the function reads the PINs, and refuses a device that is not empty.
func (e *enrollCmd) initialiseWithDKEK(
	ctx context.Context, token hsm.Token, info hsm.Info, options hsm.InitOptions, loggedIn bool,
) (err error) {
	blank := info.State == hsm.Blank
	if !loggedIn {
		options, err = e.preparePINs(ctx, token, info.Serial, blank)
		defer options.PIN.Wipe()
		defer options.SOPIN.Wipe()
		if err != nil {
			return err
		}
		if err := e.checkEmpty(ctx, token, info, options.PIN); err != nil {
			return err
		}
	}
	if err := e.initialise(ctx, token, info.Kind, info.Serial, blank, options); err != nil {
		return e.withInitHint(err)
	}
	if err := token.Login(ctx, options.PIN); err != nil {
		return e.WithHint(err)
	}
	return e.ensureDKEK(ctx, token)
}

// checkEmpty returns an error if the device holds an object that initialisation would destroy. Unless the
// device is blank, checkEmpty logs in with pin in order to list the objects.
func (e *enrollCmd) checkEmpty(ctx context.Context, token hsm.Token, info hsm.Info, pin *hsm.Secret) error {
	if info.State != hsm.Blank {
		if err := e.loginWithPIN(ctx, token, pin); err != nil {
			return err
		}
	}
	objects, err := token.List(ctx)
	if errors.Is(err, hsm.ErrNotInitialised) {
		return nil
	}
	if err != nil {
		return e.WithHint(err)
	}
	if len(objects) == 0 {
		return nil
	}
	return cli.WithHint(
		"delete the object with the program that created it, or erase the device: nodectl device init --device URI",
		fmt.Errorf("cannot initialise %s %s for the test: slot %d holds an object of another program (%s %q)",
			info.Kind, info.Serial, objects[0].Slot, objects[0].Type, objects[0].Label))
}

// checkCanEnrol returns an error if the device cannot be enrolled in its current state.
func (e *enrollCmd) checkCanEnrol(ctx context.Context, token hsm.Token, info hsm.Info) error {
	if err := checkCanWrap(ctx, token); err != nil {
		return e.WithHint(err)
	}
	if (info.State == hsm.Blank || info.State == hsm.SharesMissing) && !e.scratch {
		return cli.WithHint("pass --scratch to load a throw-away DKEK. "+
			"Alternatively, wait until the device has the cluster's DKEK, then enrol it while its node is stopped",
			fmt.Errorf("cannot enrol %s %s: the device has no DKEK, so it cannot wrap keys", info.Kind, info.Serial))
	}
	if info.State == hsm.NoBackup { // initialised without a DKEK, so it cannot wrap keys
		return e.WithHint(&hsm.Error{Op: "enrol", Device: info.Kind + " " + info.Serial, Err: hsm.ErrNoBackup})
	}
	if info.State == hsm.Ready && e.scratch { // the DKEK may be left over from an interrupted run
		e.App.Infof("%s %s already has a DKEK, so the test uses it and --scratch has no effect", info.Kind, info.Serial)
	}
	return nil
}

// ensureDKEK completes the device's DKEK with random shares, if any are missing, and stores their XOR in
// e.scratchDKEK.
func (e *enrollCmd) ensureDKEK(ctx context.Context, token hsm.Token) error {
	// Check again that the device is empty if --report is set. A card's objects can be checked only after the login.
	if err := e.checkReportAllowed(ctx, token); err != nil {
		return err
	}
	status, err := token.DKEK(ctx)
	if err != nil {
		return e.WithHint(err)
	}
	if status.Missing == 0 {
		return nil
	}
	if e.reportFile != "" && status.Missing < status.Shares {
		return fmt.Errorf("the device has a partly loaded DKEK: %w", enrol.ErrNotScratch)
	}

	e.scratchDKEK = secret.New(hsm.ShareSize)
	for range status.Missing {
		share := secret.Random(hsm.ShareSize)
		_, err := token.ImportShare(ctx, share)
		e.scratchDKEK.With(func(sum []byte) { share.With(func(p []byte) { subtle.XORBytes(sum, sum, p) }) })
		share.Wipe()
		if err != nil {
			return e.WithHint(err)
		}
	}
	if e.role != "" { // --blank erases the DKEK after the test
		return nil
	}
	e.App.Infof("the device now has a throw-away DKEK: do not create keys on it " +
		"until nodectl device init or device replace has reinitialised it")
	return nil
}

// probe tests each key type on the device, showing its progress, and returns the enrolment record.
func (e *enrollCmd) probe(ctx context.Context, token hsm.Token, types []hsm.KeyType) (enrol.Record, error) {
	before, err := token.Info(ctx)
	if err != nil {
		return enrol.Record{}, err
	}
	if err := enrol.KnowsFirmware(before); err != nil {
		return enrol.Record{}, cli.WithHint("use a device for which nodectl device info shows a firmware version", err)
	}

	line := e.App.ProgressLine()
	defer line.End()
	tried := 0
	results, err := enrol.Probe(ctx, token, types, func(t hsm.KeyType, s enrol.Step) {
		if s == enrol.Generating {
			tried++
		}
		text := fmt.Sprintf("trying %s, %d of %d", t, tried, len(types))
		if line.Terminal {
			text += ": " + string(s)
		}
		line.Show(text)
	})
	e.report.Record.Results = results
	if err != nil {
		return enrol.Record{}, err
	}
	info, err := token.Info(ctx)
	return enrol.NewRecord(info, time.Now(), results), err
}

// testPINExport tests whether the PIN alone is enough to extract keys from a card, by replacing its DKEK with
// a known one, and sets record.PINExport. The test destroys the DKEK, so it runs only if this command created
// that DKEK. Without a new result, the one in the card's previous record is retained.
func (e *enrollCmd) testPINExport(ctx context.Context, token hsm.Token, record *enrol.Record) error {
	if !devicekind.Named(record.Kind).MayClearDKEK {
		return nil
	}
	whyUntested := "the test requires --scratch and an empty card without a DKEK"
	if e.scratchDKEK != nil {
		var err error
		types := record.Types() // the restorable types; the caller has checked that there is at least one
		record.PINExport, err = enrol.TryExport(ctx, token.Device, types[len(types)-1])
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err != nil {
			whyUntested = err.Error()
		}
	}
	e.report.Record.PINExport = record.PINExport

	device := hsm.Info{Kind: record.Kind, Serial: record.Serial, Firmware: record.Firmware}
	previous, loadErr := enrol.Load(e.recordPath)
	if loadErr == nil && record.PINExport == enrol.ExportNotTried && previous.Check(device) == nil {
		record.PINExport = previous.PINExport
	}
	switch record.PINExport {
	case enrol.ExportPossible:
		e.App.Infof("weakness: %s: anyone with the card and its PIN can replace the DKEK with their own, "+
			"then export and decrypt the keys; protect the card and its PIN as you would the keys", record.Weakness())
	case enrol.ExportRefused:
		e.App.Infof("the card refuses to clear its DKEK, so someone with only the PIN " +
			"cannot extract keys by replacing the DKEK")
	default:
		e.App.Infof("did not test whether the PIN alone is enough to extract keys from the card: %s", whyUntested)
	}
	return nil
}
