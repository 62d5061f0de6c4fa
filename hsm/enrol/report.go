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

// ErrNotScratch means that a device may be in use, so that no report is made of it.
var ErrNotScratch = errors.New("a report is made only of a device without a DKEK and without keys")

// ErrNoneRestored means that a device has restored none of the types that were tried.
var ErrNoneRestored = errors.New("no key can be restored")

// Report collects how a device answers the questions that are open on hardware. The caller sets the fields as far
// as the enrolment gets, and then calls [Report.Text]. It is not for concurrent use.
type Report struct {
	Program      string   // name and version
	Info         hsm.Info // before the enrolment
	Capabilities hsm.Capabilities
	Record       Record
	Stage        string // what is being done, in constant words
	Failure      error  // what ended the enrolment

	weaknesses []string                // what was found with each key, "" for none
	outcomes   map[string][]outcome    // by the text of the question
	commands   map[string]commandStats // by smartcard.Exchange.Command
}

// outcome is the answer to a question for one type of key.
type outcome struct {
	keyType    hsm.KeyType
	failure    string // free of names; empty means yes
	skipReason string // the limit of this program that prevents an answer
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

// commandStats sums up the exchanges of one kind with a card.
type commandStats struct {
	statuses       []string
	sent, received int // the most bytes
}

// Observe returns a context in which the status words of a card are added to the report.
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

// CheckEmpty returns [ErrNotScratch] if a device that is logged in holds anything, even keys that it does not list.
func CheckEmpty(ctx context.Context, device hsm.Device) error {
	objects, err := device.List(ctx)
	if err != nil && !errors.Is(err, hsm.ErrNotInitialised) {
		return err
	}
	info, err := device.Info(ctx)
	if err == nil && len(objects)+info.HiddenKeys > 0 {
		return fmt.Errorf("%s %s holds keys or other objects: %w", info.Kind, info.Serial, ErrNotScratch)
	}
	return err
}

// Ask tries the questions with a new key of each type that r.Record has as restorable, and deletes the keys.
// The device must be empty and logged in, and have this throw-away DKEK. Ask sends no wrong PIN and no SO-PIN.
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
	_, _ = device.Tries(ctx) // spends none; the report has the status words, also those of a failure
	r.outcomes = map[string][]outcome{}
	for _, t := range r.Record.Types() {
		progress(t)
		err := r.runKeyTests(ctx, &sample{probe: probe{device: device, slot: 1, keyType: t}, dkek: keys})
		if err == nil { // while the key is there
			r.weaknesses = append(r.weaknesses, strings.Split(token.CurrentWeakness(ctx), "; ")...)
		}
		cleanErr := Clean(context.WithoutCancel(ctx), device) // also after a failure
		if err := cmp.Or(err, cleanErr); err != nil {
			return err
		}
	}
	return nil
}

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
		case ctx.Err() != nil || errors.Is(err, hsm.ErrGone): // that is no answer
			return cmp.Or(ctx.Err(), err)
		case err == errNotApplicable:
			continue
		}
		r.outcomes[q.text] = append(r.outcomes[q.text], o)
	}
	return nil
}

// isApplicable reports whether a question is about the device. A software device, which reads several kinds of blob,
// gets only the questions for all devices.
func (r *Report) isApplicable(q question) bool {
	kinds := r.Capabilities.BlobKinds
	return q.blobKinds == nil || len(kinds) == 1 && slices.Contains(q.blobKinds, kinds[0])
}
