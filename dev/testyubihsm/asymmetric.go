package testyubihsm

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rsa"

	"github.com/keycustodian/keycustodian/internal/keys/keytype"
)

// keyTypes has the asymmetric keys that the stand-in can generate.
var keyTypes = map[algorithm]keytype.Type{
	algRSA2048:       keytype.ByName("rsa-2048"),
	algRSA3072:       keytype.ByName("rsa-3072"),
	algRSA4096:       keytype.ByName("rsa-4096"),
	algP224:          keytype.ByName("ecdsa-p224"),
	algP256:          keytype.ByName("ecdsa-p256"),
	algP384:          keytype.ByName("ecdsa-p384"),
	algP521:          keytype.ByName("ecdsa-p521"),
	algSecp256k1:     keytype.ByName("ecdsa-secp256k1"),
	algBrainpoolP256: keytype.ByName("ecdsa-brainpoolp256r1"),
	algBrainpoolP384: keytype.ByName("ecdsa-brainpoolp384r1"),
	algBrainpoolP512: keytype.ByName("ecdsa-brainpoolp512r1"),
}

func (d *Device) generateAsymmetricKey(spec objectSpec, _ []byte) ([]byte, error) {
	var value []byte
	switch t := keyTypes[spec.Algorithm]; t.Family {
	case keytype.RSA:
		value = generateRSA(t)
	case keytype.EC:
		value = generateEC(t)
	default:
		return nil, errInvalidData
	}
	return d.create(newObject(typeAsymmetricKey, originGenerated, value, spec))
}

// parsePrivateKey parses the value of an asymmetric key object.
func parsePrivateKey(a algorithm, value []byte) (crypto.Signer, error) {
	switch t := keyTypes[a]; {
	case t.Family == keytype.RSA:
		return parseRSA(t, value)
	case t.Family == keytype.EC:
		return keytype.ParseScalar(t.Curve, value[:fieldSize(t)])
	case a == algEd25519:
		return ed25519.NewKeyFromSeed(value), nil
	}
	return nil, errInvalidData
}

// privateKey returns an asymmetric key of type K that has the required capabilities.
func privateKey[K crypto.Signer](d *Device, id objectID, required capabilities) (key K, err error) {
	o, err := d.store.get(objectRef{id, typeAsymmetricKey}, required)
	if err != nil {
		return key, err
	}
	key, ok := o.private.(K)
	if !ok {
		return key, errInvalidData
	}
	return key, nil
}

func (d *Device) getPublicKey(id objectID, _ []byte) ([]byte, error) {
	o, err := d.store.get(objectRef{id, typeAsymmetricKey}, noCapabilities)
	if err != nil {
		return nil, err
	}
	switch public := o.private.Public().(type) {
	case *rsa.PublicKey:
		return encode(o.Algorithm, public.N.Bytes()), nil
	case *ecdsa.PublicKey:
		point, err := keytype.MarshalPoint(public)
		if err != nil {
			return nil, err
		}
		return encode(o.Algorithm, point[1:]), nil // only the coordinates
	case ed25519.PublicKey:
		return encode(o.Algorithm, []byte(public)), nil
	}
	return nil, errInvalidData
}
