package daemon

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"strings"

	"github.com/keycustodian/keycustodian/hsm/drivers"
	"github.com/keycustodian/keycustodian/hsm/enrol"
	"github.com/keycustodian/keycustodian/internal/devicekind"
	"github.com/keycustodian/keycustodian/internal/secret"
	"github.com/keycustodian/keycustodian/node/cluster/hints"
)

// checkDevice checks the files of the node's device. It does not open the device, because a wrong PIN would use up one
// of the limited attempts.
func (c *checker) checkDevice(ctx context.Context) error {
	return errors.Join(c.checkDeviceFiles(ctx, "device", c.cfg.Device)...)
}

// checkScratch checks the URI and the files of the scratch device, in which shares are verified, without opening it.
func (c *checker) checkScratch(ctx context.Context) error {
	if !c.cfg.HasScratchDevice() {
		if c.cfg.DrillEvery != "" && !devicekind.OfURI(c.cfg.Device).Software {
			return hints.Wrap("set scratch to a spare device's URI, or set drill-every on another node",
				errors.New("drill-every: drills on a node with a hardware device require a scratch device"))
		}
		return nil
	}

	if err := drivers.Check(c.cfg.Scratch); err != nil {
		return hints.Wrap("correct the scratch device's URI", fmt.Errorf("scratch: %w", err))
	}
	var errs []error
	if err := checkScratchURI(c.cfg.Device, c.cfg.Scratch); err != nil {
		errs = append(errs, hints.Wrap(ScratchHint, fmt.Errorf("scratch: %w", err)))
	}
	return errors.Join(append(errs, c.checkDeviceFiles(ctx, "scratch", c.cfg.Scratch)...)...)
}

// ScratchHint refers the user to the documentation on scratch devices.
const ScratchHint = "see docs/tasks/smartcard-hsm.md#the-scratch-device"

// checkScratchURI returns an error if the node would reject the scratch device at every verification.
// device is the URI of the node's own device.
func checkScratchURI(device, scratch string) error {
	deviceKind, scratchKind := devicekind.OfURI(device), devicekind.OfURI(scratch)
	scratchBase, query, _ := strings.Cut(scratch, "?")
	values, _ := url.ParseQuery(query) // drivers.Check has already validated the URI
	// A scratch device must not expose the DKEK more than the node's own device does. HostKeepsShares means that the
	// driver collects the shares in the host's memory.
	exposesDKEK := scratchKind.Software || (scratchKind.HostKeepsShares && !deviceKind.HostKeepsShares)
	deviceBase, _, _ := strings.Cut(device, "?")
	missingSOPIN := values.Get("so-pin-source") == "" && values.Get("initialised") != "yes" // such a token needs none
	switch {
	case !deviceKind.Software && exposesDKEK:
		return errors.New("this scratch device would expose the DKEK in this machine's memory; " +
			"use one of the same kind as the node's device")
	case strings.Contains(scratchBase, "serial=") && scratchBase == deviceBase:
		return errors.New("the scratch device is wiped for each verification, so it must not be the node's own device")
	case !scratchKind.Software && (values.Get("pin-source") == "" || missingSOPIN):
		return errors.New("the URI requires pin-source and so-pin-source, " +
			"because the scratch device is initialised for each verification")
	}
	return nil
}

// checkDeviceFiles checks the files that a device URI refers to, and prefixes each error with the name of the setting.
// The URI must have passed drivers.Check.
func (c *checker) checkDeviceFiles(ctx context.Context, setting, uri string) (errs []error) {
	addError := func(err error) {
		if err != nil {
			errs = append(errs, hints.Wrap("correct the device URI, or grant the node's user access to the file",
				fmt.Errorf("%s: %w", setting, err)))
		}
	}

	_, query, _ := strings.Cut(uri, "?")
	values, _ := url.ParseQuery(strings.ReplaceAll(query, "+", "%2B")) // like the drivers, treat "+" literally
	if path, _ := url.PathUnescape(devicekind.EscapedPath(uri)); filepath.IsAbs(path) {
		addError(c.checkFileCreatable(path)) // the file of a software device
	}
	if path := values.Get("module-path"); filepath.IsAbs(path) {
		_, err := os.Stat(path)
		addError(err)
	}
	if path := values.Get("enrolment"); path != "" { // the record that "nodectl device enroll" wrote for a card
		// Await returns when ctx is cancelled, even if reading the file blocks.
		_, err := secret.Await(ctx, func() (enrol.Record, error) { return enrol.Load(path) })
		addError(err)
	}
	if c.skipsNodeFiles && setting == "device" {
		return errs
	}

	for _, s := range []struct{ name, parameter string }{
		{"PIN", "pin-source"}, {"SO-PIN", "so-pin-source"}, {"seal secret", "seal-source"},
	} {
		err := checkSecretReadable(ctx, values.Get(s.parameter), s.name)
		if err != nil && s.name == "SO-PIN" { // the security officer's PIN may be present only during a ceremony
			c.warn("%s: %v", setting, err)
		} else {
			addError(err)
		}
	}
	return errs
}

// checkSecretReadable reads the named secret from source and wipes it. It skips a source that a check cannot read
// without consuming the secret, such as a pipe.
func checkSecretReadable(ctx context.Context, source, name string) error {
	if !IsRereadableSource(source) {
		return nil
	}
	read, err := secret.ParseSource(source, name)
	if err != nil {
		return err
	}
	value, err := read(ctx)
	value.Wipe()
	return err
}
