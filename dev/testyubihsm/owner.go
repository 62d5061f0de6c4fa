package testyubihsm

import (
	"crypto/ed25519"
	"maps"
	"slices"
)

// This file has what a device's owner does with other programs.

// fillerLabel marks the objects of [Device.Fill].
const fillerLabel = "filler"

func ownersObject(t objectType, a algorithm, name string, value []byte) *object {
	return newObject(t, originImported, value, objectSpec{Label: newLabel(name), Domains: allDomains, Algorithm: a})
}

// PutData stores an opaque object. It panics if the device is full.
func (d *Device) PutData(label string, value []byte) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.store.mustAdd(ownersObject(typeOpaque, algOpaqueData, label, value))
}

// AddOwnersObjects stores keys of several kinds, some of which the driver does not support, a certificate and data.
// It returns the number of keys.
func (d *Device) AddOwnersObjects() (keys int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, o := range []*object{
		ownersObject(typeAsymmetricKey, algP256, "the owner's ECDSA key", generateEC(keyTypes[algP256])),
		ownersObject(typeAsymmetricKey, algEd25519, "the owner's Ed25519 key", randomBytes(ed25519.SeedSize)),
		ownersObject(typeSymmetricKey, algAES128, "the owner's AES key", randomBytes(16)),
		ownersObject(typeHMACKey, algHMACSHA256, "the owner's HMAC key", randomBytes(32)),
		ownersObject(typeWrapKey, algAES128CCMWrap, "the owner's wrap key", randomBytes(16)),
		ownersObject(typeOpaque, algOpaqueCertificate, "the owner's certificate", randomBytes(500)),
		ownersObject(typeOpaque, algOpaqueData, "the owner's data", randomBytes(10)),
	} {
		d.store.mustAdd(o)
		if o.Type != typeOpaque {
			keys++
		}
	}
	return keys
}

// OccupySessions uses up the free sessions, until they expire.
func (d *Device) OccupySessions() {
	d.mu.Lock()
	defer d.mu.Unlock()
	for slices.Contains(d.sessions[:], nil) {
		if _, err := d.createSession(factoryKeyID, randomBytes(challengeSize)); err != nil {
			panic(err)
		}
	}
}

// Fill stores small objects until only room more objects fit. The function that it returns deletes them.
func (d *Device) Fill(room int) (undo func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for len(d.store.objects)+room < maxObjects {
		d.store.mustAdd(ownersObject(typeOpaque, algOpaqueData, fillerLabel, randomBytes(1)))
	}
	return d.deleteFillers
}

// FillStorage stores a few large objects, until only room pages are free. The function that it returns deletes them.
func (d *Device) FillStorage(room int) (undo func()) {
	const pagesPerObject = 15 // such an object fits into a message
	d.mu.Lock()
	defer d.mu.Unlock()
	for d.store.freePages() > room {
		pages := min(d.store.freePages()-room, pagesPerObject)
		d.store.mustAdd(ownersObject(typeOpaque, algOpaqueData, fillerLabel, randomBytes(pages*pageSize)))
	}
	return d.deleteFillers
}

func (d *Device) deleteFillers() {
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.DeleteFunc(d.store.objects, func(_ objectRef, o *object) bool { return o.Label == newLabel(fillerLabel) })
}
