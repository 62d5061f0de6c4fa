package devicecmd

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/cli"
	"github.com/keycustodian/keycustodian/cmd/nodectl/internal/usage"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/enrol"
)

// Enrolment tests which key types a device can wrap and restore. With --report, "nodectl device enroll" also
// tests the drivers' assumptions about the hardware, and writes the results in a form that suits a public bug
// report. These tests need an empty device and a known DKEK, so they use the throw-away DKEK of --scratch.

// enrolWithReport enrols the device and writes the --report file. It writes the report even if enrolment
// fails, unless the device was refused because it is not empty.
func (e *enrollCmd) enrolWithReport(ctx context.Context, wanted []hsm.KeyType) error {
	if !e.scratch || !e.IsSpecified() {
		return usage.Errorf(
			"--report requires --device URI and --scratch, because it tests an empty device with a throw-away DKEK")
	}
	out, _ := filepath.Abs(e.recordPath)
	if report, _ := filepath.Abs(e.reportFile); report == out {
		return usage.Errorf("--report and --out must be different files")
	}
	if err := cli.CheckWritable(e.reportFile); err != nil {
		return err
	}

	tracedCtx := e.report.Observe(ctx) // records the status of each card command in the report
	enrolErr := e.enrol(tracedCtx, wanted)
	if errors.Is(enrolErr, enrol.ErrNotScratch) { // do not overwrite a previous report
		return cli.WithHint("use a spare device. If you need nothing on this one (for example after an "+
			"enrolment), you can erase it with nodectl device init --device URI or the vendor's tool", enrolErr)
	}
	e.report.Failure = enrolErr
	if err := e.App.WriteOutput(e.reportFile, e.report.Text(), 0o644); err != nil {
		return errors.Join(enrolErr, err)
	}
	e.App.Infof("the report is in %s: unlike this output, it has no serial number, label or path", e.reportFile)
	return enrolErr
}

// checkReportAllowed refuses --report for a device that holds any object or has a DKEK, because the device
// may belong to a member. The objects are checked only after a login. So is the DKEK of a device with StateHidden,
// which reports Ready until then, whether or not it has a DKEK.
func (e *enrollCmd) checkReportAllowed(ctx context.Context, token hsm.Token) error {
	if e.reportFile == "" {
		return nil
	}
	info, err := token.Info(ctx)
	switch {
	case err != nil:
		return e.WithHint(err)
	case info.State == hsm.Ready && !info.StateHidden:
		return fmt.Errorf("%s %s has a DKEK: %w", info.Kind, info.Serial, enrol.ErrNotScratch)
	case info.LoggedIn:
		return enrol.CheckEmpty(ctx, token)
	}
	return nil
}

// runReportTests runs the additional hardware tests for --report. Without that flag, it does nothing.
func (e *enrollCmd) runReportTests(ctx context.Context, token hsm.Token) error {
	if e.reportFile == "" {
		return nil
	}
	e.report.Stage = "running the additional hardware tests"
	line := e.App.ProgressLine()
	defer line.End()
	// Ask runs the tests, which the report calls questions, with a key of each restorable type.
	return e.report.Ask(ctx, token, e.scratchDKEK, func(t hsm.KeyType) {
		line.Show("running the additional hardware tests with " + string(t))
	})
}
