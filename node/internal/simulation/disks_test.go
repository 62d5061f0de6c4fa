package simulation_test

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing/synctest"
	"time"

	"github.com/keycustodian/keycustodian/fsm"
	"github.com/keycustodian/keycustodian/hsm"
	"github.com/keycustodian/keycustodian/hsm/soft"
	"github.com/keycustodian/keycustodian/node"
	"github.com/keycustodian/keycustodian/node/api"
	"github.com/keycustodian/keycustodian/node/internal/clustertest"
	"github.com/keycustodian/keycustodian/node/nodetest"
)

// diskActions make a disk lose what it has synced. The cluster may then need a repair, so each ends the run.
func diskActions() []action {
	return []action{
		{"revert a machine", 3, (*world).revertMachine},
		{"lose the last write of a log", 2, (*world).loseLastWrite},
	}
}

// afterImage names the actions between a disk image and its return. None of them takes a deletion back or replaces a
// device, since a reverted machine cannot know of that.
var afterImage = []string{
	"create", "rotate", "use", "disable", "remove a client", "reshare", "kill a node", "restart a node", "cut a node off",
	"let seconds pass",
}

func drawsDiskFault(seed uint64) bool {
	return seed >= firstSmallSeed && !drawsMixed(seed) && rand.New(rand.NewPCG(seed, 5)).IntN(3) == 0
}

// withDiskFault shortens a quarter of the scripts, and ends them with one of the diskActions.
func (s script) withDiskFault() script {
	if !drawsDiskFault(s.seed) {
		return s
	}
	r, urn := rand.New(rand.NewPCG(s.seed, 6)), urnOf(diskActions())
	s.setup.onDisk, s.setup.hosted, s.setup.cards, s.setup.slots, s.setup.version = true, false, false, 0, fsm.CommandVersion
	s.steps = append(slices.Clone(s.steps[:r.IntN(20)]), step{action{"take disk images", 0, (*world).takeImages}, r.Uint64()})
	for range r.IntN(6) {
		s.steps = append(s.steps, step{actionNamed(afterImage[r.IntN(len(afterImage))]), r.Uint64()})
	}
	for range 3 { // a step ends early if its new version is refused
		s.steps = append(s.steps, step{urn[r.IntN(len(urn))], r.Uint64()})
	}
	return s
}

// A diskImage has the files and directories at and below some paths.
type diskImage struct {
	roots []string
	files []imageFile // a directory comes before its files
}

type imageFile struct {
	path    string
	mode    fs.FileMode
	content []byte
}

// readImage copies files at a moment when no node writes.
func readImage(roots ...string) diskImage {
	synctest.Wait()
	image := diskImage{roots: roots}
	for _, root := range roots {
		must(filepath.Walk(root, func(path string, info fs.FileInfo, err error) error {
			switch {
			case err != nil:
				return err
			case info.IsDir():
				image.files = append(image.files, imageFile{path, info.Mode(), nil})
			case info.Mode().IsRegular():
				image.files = append(image.files, imageFile{path, info.Mode(), readFile(path)})
			}
			return nil
		}))
	}
	return image
}

// putBack replaces the present files. Their node must not run.
func (image diskImage) putBack() {
	for _, root := range image.roots {
		must(os.RemoveAll(root))
	}
	for _, f := range image.files {
		if f.mode.IsDir() {
			must(os.Mkdir(f.path, f.mode.Perm()))
		} else {
			must(os.WriteFile(f.path, f.content, f.mode.Perm()))
		}
	}
}

func (w *world) takeImages() {
	w.refillAll()
	w.stopWaiting()
	w.say("an image is taken of each machine's disk")
	for _, m := range w.members {
		m.dataImage, m.deviceImage = readImage(m.Config.Dir), readImage(m.DeviceFile())
	}
}

// cutPower stops members at the same moment. Unlike a crash, it discards what nodes on a disk write while they close.
func (w *world) cutPower(members []*member) {
	var images []diskImage
	var inner []*nodetest.Member
	for _, m := range members {
		if inner = append(inner, m.Member); w.onDisk && !w.hosted && m.runs() {
			images = append(images, readImage(m.Config.Dir, m.DeviceFile()))
		}
	}
	w.cluster.CrashAll(inner...)
	for _, image := range images {
		image.putBack()
	}
}

// addVersion creates or rotates a key.
func (w *world) addVersion() {
	if name := pick(w, w.keyNames()); w.newest(name) == nil {
		w.create(w.operator(), name)
	} else {
		w.rotate(w.operator(), name)
	}
}

// mayKillAnother stops a node other than m, so that m is needed for the majority that stores the next change.
func (w *world) mayKillAnother(m *member) {
	if others := those(w.running(), func(other *member) bool { return other != m }); len(others) >= 2 && !w.oneIn(3) {
		absent := pick(w, others)
		w.fault("%v is killed", absent)
		absent.Crash()
		time.Sleep(15 * time.Second)
	}
}

// revertMachine returns a machine to its image. Its device stays as it is, like a card, or is on the same disk.
func (w *world) revertMachine() {
	m := pick(w, those(w.members, func(m *member) bool { return m.dataImage.roots != nil }))
	withDevice := w.oneIn(2)
	w.mayKillAnother(m)
	w.addVersion()
	time.Sleep(pick(w, []time.Duration{0, 200 * time.Millisecond, 5 * time.Second}))
	w.damageDisk(m, func() {
		w.say("  %v returns to its image (with its device: %t)", m, withDevice)
		m.reverted = true
		if m.dataImage.putBack(); withDevice {
			m.deviceImage.putBack()
		}
	})
}

// loseLastWrite takes the last transaction from a log, or all that followed the request for a new version.
func (w *world) loseLastWrite() {
	m := pick(w, w.running())
	w.mayKillAnother(m)
	path := filepath.Join(m.Config.Dir, "raft", "log.db")
	before := readImage(path)
	w.addVersion()
	w.damageDisk(m, func() {
		if w.oneIn(2) {
			w.say("  the log of %v loses the writes of that request", m)
			before.putBack()
		} else {
			w.say("  the sector that the log of %v wrote last is damaged", m)
			damageNewerMetaPage(path)
		}
	})
}

// damageNewerMetaPage makes bbolt fall back to the previous transaction.
func damageNewerMetaPage(path string) {
	const transactionOffset, sector = 64, 512
	content := readFile(path)
	newer, other := content, content[os.Getpagesize():]
	if binary.NativeEndian.Uint64(other[transactionOffset:]) > binary.NativeEndian.Uint64(newer[transactionOffset:]) {
		newer = other
	}
	clear(newer[transactionOffset:sector])
	must(os.WriteFile(path, content, 0o600))
}

// damageDisk cuts the power of one machine or of all, and calls damage. It then starts the nodes in any order, checks
// that they erase no key and serve no older state, and ends the run.
func (w *world) damageDisk(damaged *member, damage func()) {
	cut := w.members
	if w.oneIn(4) {
		cut = []*member{damaged}
	}
	w.stopWaiting()
	served, applied := w.observeServed(), map[*member][]string{}
	for _, m := range those(w.running(), func(m *member) bool { return m != damaged }) {
		for _, v := range liveVersions(m.View()) {
			applied[m] = append(applied[m], v.String())
		}
	}
	w.fault("%v lose power", cut)
	w.cutPower(cut)
	damage()
	held := map[*member][]string{}
	for _, m := range w.members {
		held[m] = w.labelsIn(m)
	}
	w.over = true

	w.cluster.Network.HealAll()
	order := shuffled(w, w.members)
	if w.oneIn(2) { // those that know the least can elect a leader before the others are back
		slices.SortStableFunc(order, func(a, b *member) int { return len(applied[a]) - len(applied[b]) })
	}
	for _, m := range order {
		m.sink.setBroken(false)
		w.tryStart(m)
		w.watchServed(served, pick(w, []time.Duration{time.Second, 15 * time.Second, 15 * time.Second}))
	}
	w.watchServed(served, 30*time.Second)
	for _, m := range order { // as a service manager does
		w.tryStart(m)
	}
	w.watchServed(served, 30*time.Second)

	for _, v := range w.inState(api.VersionEnabled, api.VersionDisabled) {
		hadCopy := func(m *member) bool { return slices.Contains(slices.Concat(held[m], applied[m]), v.String()) }
		if !slices.ContainsFunc(w.members, hadCopy) {
			w.say("  the fault itself has taken the last copy of %v", v)
			continue
		}
		w.requireCopy(v, func(m *member) bool {
			if slices.Contains(held[m], v.String()) {
				return slices.Contains(w.labelsIn(m), v.String()) || savedCopy(m, v) != nil
			}
			return hadCopy(m)
		})
	}
}

// tryStart starts a member unless it runs. The node may refuse.
func (w *world) tryStart(m *member) {
	if m.runs() {
		return
	}
	defer func() {
		switch cause := recover().(type) {
		case nil:
		case *failure: // from reporter
			w.say("  %v refuses to start: %.200s", m, cause.detail)
			m.Device.Close()
		default:
			panic(cause)
		}
	}()
	w.say("  %v starts", m)
	m.Start()
}

// exitStopped ends the processes of the nodes that have stopped by themselves, or that have no usable log.
func (w *world) exitStopped() {
	for _, m := range those(w.running(), func(m *member) bool { return m.Err() != nil || errors.Is(m.Ready(), node.ErrHeld) }) {
		w.say("  %v stops: %.200v", m, m.Ready())
		m.Crash()
	}
}

// labelsIn returns the labels of the objects in a member's device, whether the member runs or not.
func (w *world) labelsIn(m *member) (labels []string) {
	path := filepath.Join(w.t.TempDir(), "device")
	must(os.WriteFile(path, readImage(m.DeviceFile()).files[0].content, 0o600))
	device, err := soft.Open(soft.Options{Path: path, Seal: m.Seal})
	must(err)
	defer device.Close()
	must(device.Login(w.ctx(), hsm.NewSecret([]byte(nodetest.PIN))))
	objects, err := device.List(w.ctx())
	must(err)
	for _, object := range objects {
		labels = append(labels, object.Label)
	}
	return labels
}

// requireCopy checks that a version is served or can be adopted, or else that a node which is out of service retains it.
func (w *world) requireCopy(v *version, retains func(*member) bool) {
	lastCopyStays.eventually(func() string {
		w.exitStopped()
		for _, m := range w.members {
			if (!m.runs() || !w.hasMajority()) && retains(m) {
				return ""
			}
		}
		var reasons []string
		for _, m := range w.running() {
			err := w.tryVersion(m, v, v.ref)
			if err == nil {
				return ""
			}
			reasons = append(reasons, fmt.Sprintf("%v: %v", m, err))
		}
		for _, m := range w.running() {
			// Only after a restore or a recovery can a version return to a key that exists.
			target := ref{fmt.Sprintf("%s-saved-%d", v.name, v.number), 1}
			if v.number == 1 {
				target = v.ref
			}
			_, wasQuarantined := w.quarantinedSlot(m, v)
			adoptionErr := w.tryAdoption(m, v, target)
			err := w.tryVersion(m, v, target)
			if target != v.ref && w.rules[v.name] != nil && wasQuarantined { // it can return only after a restore
				approvals.require(err != nil, "%v is adopted without its rule", v)
				return ""
			}
			if err == nil {
				w.say("  %v is back as %v", v, target)
				return ""
			}
			reasons = append(reasons, fmt.Sprintf("its adoption at %v: %v", m, errors.Join(adoptionErr, err)))
		}
		return fmt.Sprintf("%v is gone: %s", v, strings.Join(reasons, "; "))
	})
}

// tryVersion checks that a member has the key of v under a name and number. It must work, unless that needs other people.
func (w *world) tryVersion(m *member, v *version, as ref) error {
	c, key := caller{w.cluster.Operators[0], m}, api.Key{}
	if err := w.once(c, [16]byte{}, api.KeyShow, api.KeyQuery{Key: as.String()}, &key); err != nil {
		return err
	}
	at := slices.IndexFunc(key.Versions, func(shown api.KeyVersion) bool { return shown.Number == as.number })
	if at < 0 || key.Versions[at].Gone() || !bytes.Equal(key.Versions[at].Public, v.public) {
		return fmt.Errorf("%v is missing, or is another key", as)
	}
	if key.Versions[at].State != api.VersionEnabled || !w.isEasyToUse(v) {
		return nil
	}
	u := useOf(v)
	request := reflect.New(reflect.TypeOf(u.request)).Elem()
	request.Set(reflect.ValueOf(u.request))
	request.FieldByName("Key").SetString(as.String())
	if err := w.once(c, [16]byte{}, u.route, request.Interface(), u.answer); err != nil {
		return err
	}
	keysStay.require(u.right(), "%v gives a wrong result", as)
	return nil
}

// savedCopy returns the wrapped key that a member has saved before it erased the object of a version, or nil.
func savedCopy(m *member, v *version) []byte {
	paths, _ := filepath.Glob(filepath.Join(m.Config.Dir, "orphans", "*-"+strings.ReplaceAll(v.String(), "/", "_")+".*"))
	if len(paths) == 0 {
		return nil
	}
	return readFile(paths[0])
}

func (w *world) quarantinedSlot(m *member, v *version) (hsm.Slot, bool) {
	device, _ := m.Node.Device(w.ctx())
	for _, object := range device.Objects.Quarantined {
		if object.Label == v.String() {
			return object.Slot, true
		}
	}
	return 0, false
}

// tryAdoption adopts a version from a member's quarantine or imports its saved copy.
func (w *world) tryAdoption(m *member, v *version, as ref) error {
	if slot, ok := w.quarantinedSlot(m, v); ok {
		operator, err := clustertest.CallerOf(m.Node, w.cluster.Operators[0].Public().Fingerprint())
		if err == nil {
			_, err = clustertest.KeysOf(m.Node).Adopt(w.ctx(), operator, slot, as.String())
		}
		return err
	}
	request := api.KeyImportRequest{Name: as.name, Version: as.number, Type: string(typeOf(v.name)), File: savedCopy(m, v)}
	if request.File == nil {
		return errors.New("it is neither in quarantine nor in a file")
	}
	return w.once(caller{w.cluster.Operators[0], m}, [16]byte{}, api.KeyImport, request, nil)
}
