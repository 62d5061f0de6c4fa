package testyubihsm

import (
	"maps"
	"slices"
)

// This file has the commands that store, list and delete objects.

// create stores a new object, and returns the response of the commands that create one.
func (d *Device) create(o *object) ([]byte, error) {
	if err := d.store.add(o); err != nil {
		return nil, err
	}
	return encode(o.ID), nil
}

func (d *Device) putOpaque(spec objectSpec, value []byte) ([]byte, error) {
	if len(value) == 0 {
		return nil, errWrongLength
	}
	return d.create(newObject(typeOpaque, originImported, value, spec))
}

func (d *Device) getOpaque(id objectID, _ []byte) ([]byte, error) {
	o, err := d.store.get(objectRef{id, typeOpaque}, noCapabilities)
	if err != nil {
		return nil, err
	}
	return o.value, nil
}

func (d *Device) getObjectInfo(ref objectRef, _ []byte) ([]byte, error) {
	o, err := d.store.get(ref, noCapabilities)
	if err != nil {
		return nil, err
	}
	return encode(o.objectInfo, o.delegated), nil
}

func (d *Device) deleteObject(ref objectRef, _ []byte) ([]byte, error) {
	if _, err := d.store.get(ref, noCapabilities); err != nil {
		return nil, err
	}
	delete(d.store.objects, ref)
	return nil, nil
}

// These are the tags of the filters of LIST OBJECTS. Each is followed by a value.
const (
	filterID           = 0x01
	filterType         = 0x02
	filterDomains      = 0x03
	filterCapabilities = 0x04
	filterAlgorithm    = 0x05
	filterLabel        = 0x06
)

// listObjects returns the objects that match all filters, in no fixed order.
func (d *Device) listObjects(filters []byte) (list []byte, err error) {
	found := slices.Collect(maps.Values(d.store.objects))
	for len(filters) > 0 {
		switch tag, data := filters[0], filters[1:]; tag {
		case filterID:
			found, filters, err = filter(found, data, func(o *object, id objectID) bool { return o.ID == id })
		case filterType:
			found, filters, err = filter(found, data, func(o *object, t objectType) bool { return o.Type == t })
		case filterDomains:
			found, filters, err = filter(found, data, func(o *object, set domains) bool { return o.Domains&set != 0 })
		case filterCapabilities:
			found, filters, err = filter(found, data,
				func(o *object, set capabilities) bool { return o.Capabilities&set != 0 })
		case filterAlgorithm:
			found, filters, err = filter(found, data, func(o *object, a algorithm) bool { return o.Algorithm == a })
		case filterLabel:
			found, filters, err = filter(found, data, func(o *object, l label) bool { return o.Label == l })
		default:
			err = errInvalidData
		}
		if err != nil {
			return nil, err
		}
	}
	for _, o := range found {
		list = append(list, byte(o.ID>>8), byte(o.ID), byte(o.Type), o.Sequence)
	}
	return list, nil
}

// filter decodes a value from data, and returns the objects that match it and the remaining data.
func filter[T any](objects []*object, data []byte, matches func(*object, T) bool) ([]*object, []byte, error) {
	value, rest, err := decode[T](data)
	return slices.DeleteFunc(objects, func(o *object) bool { return !matches(o, value) }), rest, err
}
