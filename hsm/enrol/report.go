package enrol

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/cvc"
	"github.com/keycustodian/keycustodian/hsm/keyblob"
	"github.com/keycustodian/keycustodian/hsm/smartcard"
)

// ErrNotScratch means that a device may be in use, and therefore must not be tested for a [Report].
var ErrNotScratch = errors.New("a report requires a device that has no DKEK and no keys")

// ErrNoneRestored means that a device has restored none of the types that were tried.
var ErrNoneRestored = errors.New("no key can be restored")

// Report records how a device behaves where the drivers rely on assumptions that are unverified on hardware. Each
// assumption is one question in the report, such as whether the device rejects a damaged backup.
//
// A report is collected during an enrolment, which tests the key types that a device can restore from a backup. The
// caller fills in the exported fields as the enrolment progresses, runs the further tests with [Report.Ask], and
// finally calls [Report.Text], even after a failure. Reports are meant to be shared, so errors are redacted.
//
// A Report is not safe for concurrent use.
type Report struct {
	Program      string   // the name and version of this program
	Info         hsm.Info // the state of the device before the enrolment
	Capabilities hsm.Capabilities
	Record       Record // the result of the enrolment for each key type
	Stage        string // the current stage; it is printed unredacted, so it must be a constant text
	Failure      error  // the error that aborted the enrolment, if any

	weaknesses []string                // the gaps in key protection found with each test key; "" for none
	outcomes   map[string][]outcome    // indexed by question.text
	commands   map[string]commandStats // indexed by smartcard.Exchange.Command
}

// outcome is the answer to a question for one key type. The answer is yes if failure and skipReason are both empty.
type outcome struct {
	keyType    hsm.KeyType
	failure    string // the redacted error
	skipReason string // the limitation of this program that prevented the test
	duration   time.Duration
}

func newOutcome(t hsm.KeyType, duration time.Duration, err error) outcome {
	o := outcome{keyType: t, duration: duration}
	switch {
	case errors.Is(err, cvc.ErrUnsupported):
		o.skipReason = "this program does not support the curve or algorithm of the card's certificate"
	case err != nil:
		o.failure = redactError(err.Error())
	}
	return o
}

// commandStats summarises all exchanges of one kind of command with a card.
type commandStats struct {
	statuses       []string // the distinct status words (the card's result codes), in hexadecimal
	sent, received int      // the maximum data sizes in bytes
}

// Observe returns a context that makes the smart card driver record each command's status word and sizes in r.
func (r *Report) Observe(ctx context.Context) context.Context {
	r.commands = map[string]commandStats{}
	return smartcard.WithTrace(ctx, func(e smartcard.Exchange) {
		c := r.commands[e.Command]
		if status := fmt.Sprintf("%04X", e.Status); !slices.Contains(c.statuses, status) {
			c.statuses = append(c.statuses, status)
		}
		r.commands[e.Command] = commandStats{c.statuses, max(c.sent, e.Sent), max(c.received, e.Received)}
	})
}

// CheckEmpty returns [ErrNotScratch] if device holds any object, including keys that it does not list. The device
// must be logged in, unless it is uninitialised.
func CheckEmpty(ctx context.Context, device hsm.Device) error {
	objects, err := device.List(ctx)
	if err != nil && !errors.Is(err, hsm.ErrNotInitialised) {
		return err
	}
	info, err := device.Info(ctx)
	if err == nil && len(objects)+info.HiddenKeys > 0 {
		return fmt.Errorf(
			"%s %s holds keys or other objects: %w; use a spare, empty device", info.Kind, info.Serial, ErrNotScratch)
	}
	return err
}

// Ask runs the report's tests with a new key of each type that r.Record lists as restored, and deletes the keys
// afterwards. It calls progress before each type. The device must be empty and logged in, and dkek must be its
// throw-away DKEK. Ask sends neither a wrong PIN nor the security officer's PIN (SO-PIN).
func (r *Report) Ask(ctx context.Context, token hsm.Token, dkek *hsm.Secret, progress func(hsm.KeyType)) error {
	device := token.Device
	if err := CheckEmpty(ctx, device); err != nil {
		return err
	}
	keys, err := keyblob.NewKeys(dkek)
	if err != nil {
		return err
	}
	defer keys.Wipe()

	// Query the remaining PIN tries only so that Observe records the card's status words, which it does even if the
	// query fails. The query does not consume a try.
	_, _ = device.Tries(ctx)
	r.outcomes = map[string][]outcome{}
	for _, t := range r.Record.Types() {
		progress(t)
		p := probe{device: device, slot: 1, keyType: t}
		err := r.runKeyTests(ctx, &sample{probe: p, device: device, dkek: keys})
		if err == nil { // check for weaknesses while the key is still in the device
			r.weaknesses = append(r.weaknesses, strings.Split(token.CurrentWeakness(ctx), "; ")...)
		}
		cleanErr := Clean(context.WithoutCancel(ctx), device) // clean up even after a failure
		if err := cmp.Or(err, cleanErr); err != nil {
			return err
		}
	}
	return nil
}

// runKeyTests creates the key of s, runs each applicable test with it, and records the outcomes.
func (r *Report) runKeyTests(ctx context.Context, s *sample) error {
	if err := s.create(ctx); err != nil {
		return err
	}
	for _, q := range questions {
		if q.testKey == nil || !r.isApplicable(q) {
			continue
		}
		start := time.Now()
		err := q.testKey(s, ctx)
		o := newOutcome(s.keyType, time.Since(start), err)
		switch {
		case ctx.Err() != nil || errors.Is(err, hsm.ErrGone): // the test was interrupted, so it has no outcome
			return cmp.Or(ctx.Err(), err)
		case err == errNotApplicable:
			continue
		}
		r.outcomes[q.text] = append(r.outcomes[q.text], o)
	}
	return nil
}

// isApplicable reports whether q applies to the device. q.blobKinds selects devices by their wrapped-key format, and
// is nil if q applies to all devices. A software device supports several formats, and is not selected by any of them.
func (r *Report) isApplicable(q question) bool {
	kinds := r.Capabilities.BlobKinds
	return q.blobKinds == nil || (len(kinds) == 1 && slices.Contains(q.blobKinds, kinds[0]))
}
