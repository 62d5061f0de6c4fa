package hsmtest

import (
	"bytes"
	"crypto"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

func (s Suite) testSlots(t *testing.T) {
	b := s.openReady(t, nil)
	ctx := t.Context()
	keyType := s.fastKeyType(b)
	info, err := b.Info(ctx)
	b.must(err, "Info")
	for _, slot := range []hsm.Slot{0, hsm.Slot(info.Slots) + 1, 1<<32 - 1} {
		_, err := b.createKey(ctx, slot, keyType, hsm.Attributes{})
		b.wantErr(err, hsm.ErrBadSlot, fmt.Sprintf("Generate in slot %d of %d", slot, info.Slots))
		b.wantErr(b.Delete(ctx, slot), hsm.ErrNoKey, fmt.Sprintf("Delete slot %d", slot))
	}
	if objects := b.list(); len(objects) != 0 {
		t.Errorf("%d keys in an empty device", len(objects))
	}
	b.generate(7, keyType)
	first := b.generate(2, keyType)
	_, err = b.createKey(ctx, 7, keyType, hsm.Attributes{})
	b.wantErr(err, hsm.ErrSlotUsed, "Generate in a used slot")
	_, err = b.Generate(ctx, 3, "rsa-1", hsm.Attributes{})
	b.wantErr(err, hsm.ErrUnsupported, "Generate of an unknown type")

	// A full device refuses new keys and keeps its keys.
	made := 2
	for slot := 1; slot <= min(info.Slots, 300); slot++ {
		if slot == 2 || slot == 7 {
			continue
		}
		if _, err = b.createKey(ctx, hsm.Slot(slot), keyType, hsm.Attributes{}); err != nil {
			b.wantErr(err, hsm.ErrFull, "Generate in a full device")
			break
		}
		made++
	}
	objects := b.list()
	if len(objects) != made {
		t.Fatalf("List has %d keys of %d", len(objects), made)
	}
	for i := 1; i < len(objects); i++ {
		if objects[i-1].Slot >= objects[i].Slot {
			t.Fatal("List is not in slot order")
		}
	}
	full, err := b.Info(ctx)
	b.must(err, "Info")
	if full.FreeSlots > info.Slots-made {
		t.Errorf("%d slots free after %d keys in %d", full.FreeSlots, made, info.Slots)
	}

	b.must(b.Delete(ctx, 2), "Delete")
	b.wantErr(b.Delete(ctx, 2), hsm.ErrNoKey, "Delete twice")
	_, err = b.Wrap(ctx, 2, "")
	b.wantErr(err, hsm.ErrNoKey, "Wrap of an empty slot")
	_, err = b.Sign(ctx, 2, random(32), hsm.SignOptions{Scheme: hsm.ECDSA, Hash: crypto.SHA256})
	b.wantErr(err, hsm.ErrNoKey, "Sign with an empty slot")
	if again := b.generate(2, keyType); first.Public != nil && keytype.PublicKeysEqual(again.Public, first.Public) {
		t.Error("a new key in an old slot has the old public key")
	}
}

func (s Suite) testAttributes(t *testing.T) {
	b := s.openReady(t, nil)
	ctx := t.Context()
	keyType := s.fastKeyType(b)
	tag := bytes.Repeat([]byte{0, 0xff}, hsm.MaxTag/2)
	label := strings.Repeat("é", hsm.MaxLabel/2)
	want := []hsm.Attributes{{}, {Label: label, Tag: tag}, {Label: "a"}, {Tag: []byte{0}}}
	for i, attributes := range want {
		object, err := b.createKey(ctx, hsm.Slot(i+1), keyType, attributes)
		b.must(err, "Generate")
		if object.Slot != hsm.Slot(i+1) || object.Type != keyType {
			t.Errorf("Generate answers slot %d, type %s", object.Slot, object.Type)
		}
	}
	tag[0] = 1 // the device must have copied the caller's memory
	for i, object := range b.list() {
		wanted := want[i].Tag
		if i == 1 {
			wanted = append([]byte{0}, tag[1:]...)
		}
		if object.Label != want[i].Label || !bytes.Equal(object.Tag, wanted) {
			t.Errorf("slot %d has %q %x", object.Slot, object.Label, object.Tag)
		}
	}
	_, err := b.createKey(ctx, 9, keyType, hsm.Attributes{Label: label + "a"})
	b.wantErr(err, hsm.ErrBadInput, "a label too long")
	_, err = b.createKey(ctx, 9, keyType, hsm.Attributes{Tag: append(tag, 0)})
	b.wantErr(err, hsm.ErrBadInput, "a tag too long")

	// Unwrap stores the given attributes, not those that the key had before.
	blob, err := b.Wrap(ctx, 2, "")
	b.must(err, "Wrap")
	object, err := b.Unwrap(ctx, 9, blob, hsm.Attributes{Label: "moved", Tag: []byte{9}})
	b.must(err, "Unwrap")
	if object.Label != "moved" || !bytes.Equal(object.Tag, []byte{9}) || object.Type != keyType {
		t.Errorf("Unwrap answers %q %x %s", object.Label, object.Tag, object.Type)
	}
}

func (s Suite) testReopen(t *testing.T) {
	b, fixture := s.open(t)
	if fixture.Reopen == nil {
		t.Skip("the device does not outlive its handle")
	}
	b.prepare(nil)
	ctx := t.Context()
	var before []hsm.Object
	for i, keyType := range s.Types {
		if b.Capabilities().Supports(keyType) && keyType.Family() != hsm.FamilyRSA {
			_, err := b.createKey(ctx, hsm.Slot(i+1), keyType, hsm.Attributes{Label: string(keyType), Tag: random(8)})
			b.must(err, "Generate")
		}
	}
	b.generate(100, s.fastKeyType(b))
	b.must(b.Delete(ctx, 100), "Delete")
	before = b.list()
	b.must(b.Sync(ctx), "Sync")
	b.wantPINError(b.Login(ctx, secretOf("000000")), false, 2)
	info, err := b.Info(ctx)
	b.must(err, "Info")

	b.Device = fixture.Reopen(t)
	after, err := b.Info(ctx)
	b.must(err, "Info")
	info.LoggedIn = false
	if s.NoSO && after.StateHidden { // only its user sees the label
		info.StateHidden, info.Label = true, after.Label
	}
	if fmt.Sprint(info) != fmt.Sprint(after) {
		t.Errorf("reopened: %+v, was %+v", after, info)
	}
	b.wantTries(2)
	_, err = b.List(ctx)
	b.wantErr(err, hsm.ErrNotLoggedIn, "List of a reopened device")
	b.login()
	status, err := b.DKEK(ctx)
	b.must(err, "DKEK")
	if status.KCV != kcv(b.dkek) {
		t.Error("the DKEK did not survive")
	}
	objects := b.list()
	if len(objects) != len(before) {
		t.Fatalf("%d keys of %d survived", len(objects), len(before))
	}
	for i, object := range objects {
		was := before[i]
		if object.Slot != was.Slot || object.Type != was.Type || object.Label != was.Label ||
			!bytes.Equal(object.Tag, was.Tag) || !keytype.PublicKeysEqual(object.Public, was.Public) {
			t.Errorf("slot %d: %+v, was %+v", was.Slot, object, was)
		}
		b.checkOperations(object)
	}
}

func (s Suite) testConcurrency(t *testing.T) {
	b := s.openReady(t, nil)
	ctx := t.Context()
	keyType := s.fastKeyType(b)
	const workers, rounds = 8, 5
	var group sync.WaitGroup
	failures := make(chan error, workers)
	for w := range workers {
		group.Go(func() {
			slot := hsm.Slot(w + 1)
			failures <- func() error {
				for range rounds {
					object, err := b.createKey(ctx, slot, keyType, hsm.Attributes{Tag: []byte{byte(w)}})
					if err != nil {
						return err
					}
					blob, err := b.Wrap(ctx, slot, "")
					if err != nil {
						return err
					}
					if err := b.Delete(ctx, slot); err != nil {
						return err
					}
					back, err := b.Unwrap(ctx, slot, blob, object.Attributes)
					if err != nil {
						return err
					}
					if !keytype.PublicKeysEqual(back.Public, object.Public) {
						return errors.New("another public key came back")
					}
					if _, err := b.List(ctx); err != nil {
						return err
					}
					if err := b.Sync(ctx); err != nil {
						return err
					}
					if err := b.Delete(ctx, slot); err != nil {
						return err
					}
				}
				return nil
			}()
		})
	}
	group.Wait()
	for range workers {
		if err := <-failures; err != nil {
			t.Error(err)
		}
	}
	if objects := b.list(); len(objects) != 0 {
		t.Errorf("%d keys left", len(objects))
	}

	// If several callers want the same slot, only one of them gets it.
	results := make(chan error, workers)
	for range workers {
		group.Go(func() {
			_, err := b.createKey(ctx, 1, keyType, hsm.Attributes{})
			results <- err
		})
	}
	group.Wait()
	won := 0
	for range workers {
		if err := <-results; err == nil {
			won++
		} else {
			b.wantErr(err, hsm.ErrSlotUsed, "Generate in a slot that another caller takes")
		}
	}
	if won != 1 {
		t.Errorf("%d callers made a key in one slot", won)
	}
}
