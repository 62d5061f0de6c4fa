/*
 * Behaves like the module of a YubiHSM 2, as its vendor's documents and sources describe it:
 *
 * - Its owner makes authentication keys and their passwords. Without a login it shows nothing.
 * - Every object is stored, also if a template says otherwise. At most 256 fit.
 * - A key has an object number of 16 bits, which is its CKA_ID. The public key is not an object of its
 *   own: it comes and goes with the private one.
 * - Keys are wrapped in the vendor's format, with object number and label. Templates are ignored
 *   when a key is unwrapped. If its number is taken, that fails.
 *
 * A longer CKA_ID, which the vendor's module keeps in one more object, is refused here. The slot's
 * label is SoftHSM2's, so that tests can tell tokens apart. If the file NAME.so.unwrap has one or two
 * codes, the next C_UnwrapKey removes the first, and fails with it, or ends the process if it is 0.
 */
#include "vendor.h"

#define CKM_CCM_WRAP 0xD9554204UL
#define CKK_AES256_CCM_WRAP 0xD955422AUL
#define MOST 255 /* objects, next to one authentication key */
#define LABEL 40
#define HEADER 59 /* of a wrapped object */
#define NONCE 13
#define TAG 16

static int user; /* is logged in */
static CK_BBOOL yes = CK_TRUE, no = CK_FALSE;
static CK_OBJECT_CLASS public_key = CKO_PUBLIC_KEY, secret_key = CKO_SECRET_KEY;

/* The attributes that the templates of each kind may have: with any value, only true, only false. */
struct rules { CK_ATTRIBUTE_TYPE any[12], on[5], off[12]; };
static const struct rules
	of_private_rsa = {{CKA_CLASS, CKA_KEY_TYPE, CKA_ID, CKA_LABEL, CKA_SUBJECT, CKA_EXTRACTABLE, CKA_SIGN, CKA_DECRYPT, CKA_UNWRAP},
		{CKA_TOKEN, CKA_PRIVATE, CKA_SENSITIVE},
		{CKA_WRAP, CKA_DERIVE, CKA_ENCRYPT, CKA_SIGN_RECOVER, CKA_VERIFY, CKA_VERIFY_RECOVER, CKA_MODIFIABLE}},
	of_private_ec = {{CKA_CLASS, CKA_KEY_TYPE, CKA_ID, CKA_LABEL, CKA_SUBJECT, CKA_EXTRACTABLE, CKA_SIGN, CKA_DERIVE},
		{CKA_TOKEN, CKA_PRIVATE, CKA_SENSITIVE},
		{CKA_WRAP, CKA_UNWRAP, CKA_ENCRYPT, CKA_DECRYPT, CKA_SIGN_RECOVER, CKA_VERIFY, CKA_VERIFY_RECOVER, CKA_MODIFIABLE}},
	of_public_rsa = {{CKA_CLASS, CKA_KEY_TYPE, CKA_ID, CKA_LABEL, CKA_PUBLIC_EXPONENT, CKA_MODULUS_BITS, CKA_VERIFY, CKA_ENCRYPT, CKA_WRAP, CKA_UNWRAP},
		{CKA_TOKEN, CKA_EXTRACTABLE},
		{CKA_PRIVATE, CKA_SENSITIVE, CKA_MODIFIABLE, CKA_DECRYPT, CKA_SIGN, CKA_DERIVE, CKA_SIGN_RECOVER, CKA_VERIFY_RECOVER}},
	of_public_ec = {{CKA_CLASS, CKA_KEY_TYPE, CKA_ID, CKA_LABEL, CKA_EC_PARAMS, CKA_VERIFY, CKA_DERIVE},
		{CKA_TOKEN, CKA_EXTRACTABLE},
		{CKA_PRIVATE, CKA_SENSITIVE, CKA_MODIFIABLE, CKA_ENCRYPT, CKA_DECRYPT, CKA_WRAP, CKA_UNWRAP, CKA_SIGN, CKA_SIGN_RECOVER, CKA_VERIFY_RECOVER}},
	of_aes = {{CKA_CLASS, CKA_KEY_TYPE, CKA_ID, CKA_LABEL, CKA_SUBJECT, CKA_EXTRACTABLE, CKA_VALUE_LEN, CKA_ENCRYPT, CKA_DECRYPT},
		{CKA_TOKEN, CKA_PRIVATE, CKA_SENSITIVE},
		{CKA_WRAP, CKA_UNWRAP, CKA_DERIVE, CKA_SIGN, CKA_VERIFY}},
	of_wrapping = {{CKA_CLASS, CKA_KEY_TYPE, CKA_ID, CKA_LABEL, CKA_SUBJECT, CKA_EXTRACTABLE, CKA_VALUE, CKA_WRAP, CKA_UNWRAP, CKA_ENCRYPT, CKA_DECRYPT},
		{CKA_TOKEN, CKA_PRIVATE, CKA_SENSITIVE},
		{CKA_SIGN, CKA_VERIFY, CKA_SIGN_RECOVER, CKA_VERIFY_RECOVER, CKA_DERIVE}},
	of_data = {{CKA_CLASS, CKA_ID, CKA_LABEL, CKA_APPLICATION, CKA_OBJECT_ID, CKA_VALUE, CKA_TOKEN},
		{CKA_PRIVATE, CKA_SENSITIVE}, {CKA_COPYABLE}};

static int among(const CK_ATTRIBUTE_TYPE *list, int size, CK_ATTRIBUTE_TYPE type)
{
	for (int i = 0; i < size; i++)
		if (list[i] == type && (type != 0 || i == 0))
			return 1;
	return 0;
}

/* follows returns why a template breaks the rules, or CKR_OK. */
static CK_RV follows(const struct rules *r, const CK_ATTRIBUTE *t, CK_ULONG count)
{
	for (CK_ULONG i = 0; i < count; i++) {
		int on = among(r->on, 5, t[i].type), off = among(r->off, 12, t[i].type);
		if (t[i].type == CKA_LABEL && t[i].ulValueLen > LABEL)
			return CKR_ATTRIBUTE_VALUE_INVALID;
		if ((on || off) && *(CK_BBOOL *)t[i].pValue != on)
			return CKR_ATTRIBUTE_VALUE_INVALID;
		if (!on && !off && !among(r->any, 12, t[i].type))
			return CKR_ATTRIBUTE_TYPE_INVALID;
	}
	return CKR_OK;
}

/* search returns how many objects fit a template, and stores the first in found. */
static CK_ULONG search(CK_SESSION_HANDLE s, CK_ATTRIBUTE_PTR t, CK_ULONG count, CK_OBJECT_HANDLE_PTR found)
{
	CK_OBJECT_HANDLE all[2 * MOST + 2];
	CK_ULONG size = 0;
	if (real->C_FindObjectsInit(s, t, count) != CKR_OK)
		return 0;
	real->C_FindObjects(s, all, sizeof all / sizeof *all, &size);
	real->C_FindObjectsFinal(s);
	if (size > 0 && found != NULL)
		*found = all[0];
	return size;
}

static CK_ULONG get(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE o, CK_ATTRIBUTE_TYPE type, void *value, CK_ULONG size)
{
	CK_ATTRIBUTE a = {type, value, size};
	return real->C_GetAttributeValue(s, o, &a, 1) == CKR_OK ? a.ulValueLen : 0;
}

static CK_ULONG class_of(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE o)
{
	CK_OBJECT_CLASS class = ~0UL;
	get(s, o, CKA_CLASS, &class, sizeof class);
	return class;
}

static int wraps(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE o)
{
	CK_BBOOL may = CK_FALSE;
	get(s, o, CKA_WRAP, &may, sizeof may);
	return may;
}

/* half returns the public key of a private one. */
static CK_OBJECT_HANDLE half(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE o)
{
	CK_BYTE id[255];
	CK_ATTRIBUTE t[] = {{CKA_CLASS, &public_key, sizeof public_key}, {CKA_ID, id, get(s, o, CKA_ID, id, sizeof id)}};
	CK_OBJECT_HANDLE other = CK_INVALID_HANDLE;
	search(s, t, 2, &other);
	return other;
}

/* room reports whether one more object fits. */
static int room(CK_SESSION_HANDLE s)
{
	CK_ATTRIBUTE stored = {CKA_TOKEN, &yes, 1}, publics[] = {stored, {CKA_CLASS, &public_key, sizeof public_key}};
	return search(s, &stored, 1, NULL) - search(s, publics, 2, NULL) < MOST && fits(&stored, 1, 1);
}

/* numbered finds the object number in a template, or draws one, and checks that it is free. */
static CK_RV numbered(CK_SESSION_HANDLE s, const CK_ATTRIBUTE *t, CK_ULONG count, CK_OBJECT_CLASS class, int wrapping, CK_BYTE id[2])
{
	CK_BBOOL wrap = wrapping;
	CK_ATTRIBUTE same[] = {{CKA_CLASS, &class, sizeof class}, {CKA_ID, id, 2}, {CKA_WRAP, &wrap, 1}};
	real->C_GenerateRandom(s, id, 2);
	for (CK_ULONG i = 0; i < count; i++)
		if (t[i].type == CKA_ID) {
			if (t[i].ulValueLen != 2)
				return CKR_ATTRIBUTE_VALUE_INVALID;
			memcpy(id, t[i].pValue, 2);
		}
	if (search(s, same, class == CKO_SECRET_KEY ? 3 : 2, NULL) > 0)
		return CKR_ATTRIBUTE_VALUE_INVALID;
	return room(s) ? CKR_OK : CKR_DEVICE_MEMORY;
}

/* filled copies a template, with some attributes replaced. */
static CK_ULONG filled(CK_ATTRIBUTE *out, const CK_ATTRIBUTE *t, CK_ULONG count, const CK_ATTRIBUTE *own, CK_ULONG owns)
{
	CK_ULONG n = owns;
	memcpy(out, own, owns * sizeof *own);
	for (CK_ULONG i = 0; i < count && n < 32; i++)
		if (!has_type(own, owns, t[i].type))
			out[n++] = t[i];
	return n;
}

static CK_RV create(CK_SESSION_HANDLE s, CK_ATTRIBUTE_PTR t, CK_ULONG count, CK_OBJECT_HANDLE_PTR object)
{
	struct object o = described(t, count);
	CK_ATTRIBUTE all[32];
	CK_KEY_TYPE aes = CKK_AES;
	CK_BYTE id[2];
	CK_ATTRIBUTE own[] = {{CKA_TOKEN, &yes, 1}, {CKA_PRIVATE, &yes, 1}, {CKA_ID, id, 2}, {CKA_KEY_TYPE, &aes, sizeof aes},
		{CKA_EXTRACTABLE, &no, 1}, {CKA_ENCRYPT, &yes, 1}, {CKA_DECRYPT, &yes, 1}};
	if (!user)
		return CKR_SESSION_READ_ONLY;
	int data = o.class == CKO_DATA;
	if (!data && (o.class != CKO_SECRET_KEY || o.type != CKK_AES256_CCM_WRAP))
		return CKR_ATTRIBUTE_VALUE_INVALID;
	CK_RV rv = follows(data ? &of_data : &of_wrapping, t, count);
	if (rv == CKR_OK)
		rv = data ? room(s) ? CKR_OK : CKR_DEVICE_MEMORY : numbered(s, t, count, o.class, 1, id);
	return rv == CKR_OK ? real->C_CreateObject(s, all, filled(all, t, count, own, data ? 2 : 7), object) : rv;
}

static CK_RV generate(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_ATTRIBUTE_PTR t, CK_ULONG count, CK_OBJECT_HANDLE_PTR key)
{
	CK_ATTRIBUTE all[32];
	CK_BYTE id[2];
	CK_ATTRIBUTE own[] = {{CKA_TOKEN, &yes, 1}, {CKA_PRIVATE, &yes, 1}, {CKA_ID, id, 2}, {CKA_WRAP, &no, 1}};
	CK_RV rv = !user ? CKR_SESSION_READ_ONLY : m->mechanism != CKM_AES_KEY_GEN ? CKR_MECHANISM_INVALID : follows(&of_aes, t, count);
	if (rv == CKR_OK)
		rv = numbered(s, t, count, CKO_SECRET_KEY, 0, id);
	return rv == CKR_OK ? real->C_GenerateKey(s, m, all, filled(all, t, count, own, 4), key) : rv;
}

static CK_RV generate_both(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_ATTRIBUTE_PTR public, CK_ULONG publics,
	CK_ATTRIBUTE_PTR private, CK_ULONG privates, CK_OBJECT_HANDLE_PTR one, CK_OBJECT_HANDLE_PTR key)
{
	int rsa = m->mechanism == CKM_RSA_PKCS_KEY_PAIR_GEN;
	CK_ATTRIBUTE here[32], there[32];
	CK_BYTE id[2];
	CK_ATTRIBUTE own[] = {{CKA_TOKEN, &yes, 1}, {CKA_PRIVATE, &yes, 1}, {CKA_ID, id, 2}};
	CK_RV rv = user ? follows(rsa ? &of_public_rsa : &of_public_ec, public, publics) : CKR_SESSION_READ_ONLY;
	if (rv == CKR_OK)
		rv = follows(rsa ? &of_private_rsa : &of_private_ec, private, privates);
	if (rv == CKR_OK)
		rv = numbered(s, private, privates, CKO_PRIVATE_KEY, 0, id);
	if (rv != CKR_OK)
		return rv;
	return real->C_GenerateKeyPair(s, m, here, filled(here, public, publics, own, 3), there, filled(there, private, privates, own, 3), one, key);
}

static CK_RV destroy(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE o)
{
	CK_OBJECT_CLASS class = class_of(s, o);
	if (class == CKO_PUBLIC_KEY)
		return CKR_OK;
	if (class == CKO_PRIVATE_KEY)
		real->C_DestroyObject(s, half(s, o));
	return real->C_DestroyObject(s, o);
}

/* attributes corrects what SoftHSM2 says of a wrapping key, and of an AES key that was unwrapped. */
static CK_RV attributes(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE o, CK_ATTRIBUTE_PTR t, CK_ULONG count)
{
	CK_MECHANISM pad = {CKM_AES_KEY_WRAP_PAD, NULL, 0};
	CK_ATTRIBUTE wrapping[] = {{CKA_CLASS, &secret_key, sizeof secret_key}, {CKA_WRAP, &yes, 1}};
	CK_OBJECT_HANDLE under;
	CK_ULONG size;
	CK_RV rv = real->C_GetAttributeValue(s, o, t, count);
	for (CK_ULONG i = 0; rv == CKR_OK && i < count; i++) {
		if (t[i].pValue == NULL || class_of(s, o) != CKO_SECRET_KEY)
			continue;
		if (t[i].type == CKA_KEY_TYPE && wraps(s, o))
			*(CK_KEY_TYPE *)t[i].pValue = CKK_AES256_CCM_WRAP;
		if (t[i].type == CKA_VALUE_LEN && search(s, wrapping, 2, &under) > 0 && real->C_WrapKey(s, &pad, under, o, NULL, &size) == CKR_OK)
			*(CK_ULONG *)t[i].pValue = size - 8;
	}
	return rv;
}

static CK_RV find(CK_SESSION_HANDLE s, CK_ATTRIBUTE_PTR t, CK_ULONG count)
{
	static const CK_ATTRIBUTE_TYPE compared[] = {CKA_CLASS, CKA_ID, CKA_LABEL, CKA_EXTRACTABLE, CKA_WRAP, CKA_UNWRAP},
		ignored[] = {CKA_TOKEN, CKA_PRIVATE, CKA_SENSITIVE, CKA_DESTROYABLE, CKA_KEY_TYPE, CKA_APPLICATION};
	CK_ATTRIBUTE kept[8];
	CK_OBJECT_CLASS none = ~0UL;
	CK_ULONG n = 0;
	int nothing = !user;
	for (CK_ULONG i = 0; i < count; i++)
		if (among(compared, 6, t[i].type) && n < 8)
			kept[n++] = t[i];
		else if (!among(ignored, 6, t[i].type))
			nothing = 1;
	if (nothing) {
		kept[0] = (CK_ATTRIBUTE){CKA_CLASS, &none, sizeof none};
		n = 1;
	}
	return real->C_FindObjectsInit(s, kept, n);
}

/* ccm encrypts or decrypts a wrapped object. SoftHSM2 lacks AES-CCM, so this is AES-GCM. */
static CK_RV ccm(CK_SESSION_HANDLE s, int decrypt, CK_OBJECT_HANDLE under, CK_BYTE *nonce, CK_BYTE *in, CK_ULONG size, CK_BYTE *out, CK_ULONG *outs)
{
	CK_GCM_PARAMS gcm = {nonce, NONCE, 8 * NONCE, NULL, 0, 8 * TAG};
	CK_MECHANISM m = {CKM_AES_GCM, &gcm, sizeof gcm};
	CK_RV rv = decrypt ? real->C_DecryptInit(s, &m, under) : real->C_EncryptInit(s, &m, under);
	if (rv != CKR_OK)
		return rv;
	return decrypt ? real->C_Decrypt(s, in, size, out, outs) : real->C_Encrypt(s, in, size, out, outs);
}

/* The uses that a wrapped object keeps. */
static const CK_ATTRIBUTE_TYPE uses[] = {CKA_SIGN, CKA_DECRYPT, CKA_DERIVE, CKA_ENCRYPT};

/* A wrapped object has the vendor's header, of which this fills in the capabilities, the number, the
 * type and the label. Then come the public point and what SoftHSM2 wrapped. */
static CK_RV wrap(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE under, CK_OBJECT_HANDLE key, CK_BYTE_PTR wrapped, CK_ULONG_PTR size)
{
	CK_BYTE plain[4096] = {0}, sealed[4096], *body = plain + HEADER + 1;
	CK_MECHANISM pad = {CKM_AES_KEY_WRAP_PAD, NULL, 0};
	CK_ULONG rest = sizeof plain - HEADER - 256, outs = sizeof sealed - NONCE;
	if (!user)
		return CKR_USER_NOT_LOGGED_IN;
	if (m->mechanism != CKM_CCM_WRAP || !wraps(s, under))
		return CKR_MECHANISM_INVALID;
	for (int i = 0; i < 4; i++)
		get(s, key, uses[i], plain + 1 + i, 1);
	get(s, key, CKA_ID, plain + 9, 2);
	plain[15] = class_of(s, key);
	get(s, key, CKA_LABEL, plain + HEADER - LABEL, LABEL);
	if (plain[15] == CKO_PRIVATE_KEY)
		body[-1] = get(s, half(s, key), CKA_EC_POINT, body, 255);
	body += body[-1];
	CK_RV rv = real->C_WrapKey(s, &pad, under, key, body, &rest);
	real->C_GenerateRandom(s, sealed, NONCE);
	if (rv == CKR_OK)
		rv = ccm(s, 0, under, sealed, plain, body - plain + rest, sealed + NONCE, &outs);
	if (rv != CKR_OK)
		return rv;
	if (wrapped != NULL && *size < outs + NONCE)
		rv = CKR_BUFFER_TOO_SMALL;
	else if (wrapped != NULL)
		memcpy(wrapped, sealed, outs + NONCE);
	*size = outs + NONCE;
	return rv;
}

/* publish creates the public key of an unwrapped private one. */
static CK_RV publish(CK_SESSION_HANDLE s, CK_OBJECT_HANDLE key, CK_BYTE *id, CK_BYTE *point, CK_ULONG size)
{
	static const CK_ATTRIBUTE_TYPE parts[] = {CKA_EC_PARAMS, CKA_MODULUS, CKA_PUBLIC_EXPONENT};
	CK_KEY_TYPE type = size > 0 ? CKK_EC : CKK_RSA;
	CK_BYTE values[3][1024];
	CK_OBJECT_HANDLE made;
	CK_ATTRIBUTE t[10] = {{CKA_CLASS, &public_key, sizeof public_key}, {CKA_KEY_TYPE, &type, sizeof type},
		{CKA_TOKEN, &yes, 1}, {CKA_PRIVATE, &yes, 1}, {CKA_ID, id, 2}};
	CK_ULONG n = 5;
	for (int i = size > 0 ? 0 : 1; i < (size > 0 ? 1 : 3); i++)
		t[n++] = (CK_ATTRIBUTE){parts[i], values[i], get(s, key, parts[i], values[i], sizeof values[i])};
	if (size > 0)
		t[n++] = (CK_ATTRIBUTE){CKA_EC_POINT, point, size};
	return real->C_CreateObject(s, t, n, &made);
}

/* trouble reports whether the file NAME.so.unwrap has a code, and removes that. */
static int trouble(CK_ULONG *code)
{
	FILE *file = beside("unwrap", "r+");
	CK_ULONG next;
	int codes = file == NULL ? 0 : fscanf(file, "%lx %lx", code, &next);
	if (codes > 0 && ftruncate(fileno(file), 0) == 0) {
		rewind(file);
		if (codes == 2)
			fprintf(file, "%lx", next);
	}
	if (file != NULL)
		fclose(file);
	if (codes > 0 && *code == 0)
		abort();
	return codes > 0;
}

static CK_RV unwrap(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE under, CK_BYTE_PTR wrapped, CK_ULONG size,
	CK_ATTRIBUTE_PTR template, CK_ULONG count, CK_OBJECT_HANDLE_PTR key)
{
	CK_BYTE plain[4096], *body = plain + HEADER + 1;
	CK_ULONG length = sizeof plain, code = 0;
	CK_MECHANISM pad = {CKM_AES_KEY_WRAP_PAD, NULL, 0};
	if (trouble(&code))
		return code;
	if (!user)
		return CKR_USER_NOT_LOGGED_IN;
	if (m->mechanism != CKM_CCM_WRAP || !wraps(s, under))
		return CKR_MECHANISM_INVALID;
	if (size <= NONCE + TAG + HEADER || ccm(s, 1, under, wrapped, wrapped + NONCE, size - NONCE, plain, &length) != CKR_OK)
		return CKR_DEVICE_ERROR;
	CK_OBJECT_CLASS class = plain[15];
	CK_KEY_TYPE type = class == CKO_SECRET_KEY ? CKK_AES : body[-1] > 0 ? CKK_EC : CKK_RSA;
	CK_ATTRIBUTE number = {CKA_ID, plain + 9, 2}, own[32] = {{CKA_CLASS, &class, sizeof class}, {CKA_KEY_TYPE, &type, sizeof type}, {CKA_ID, plain + 9, 2},
		{CKA_LABEL, plain + HEADER - LABEL, strnlen((char *)plain + HEADER - LABEL, LABEL)}, {CKA_TOKEN, &yes, 1}, {CKA_PRIVATE, &yes, 1},
		{CKA_SENSITIVE, &yes, 1}, {CKA_EXTRACTABLE, &yes, 1}};
	CK_ULONG n = 8;
	CK_BYTE id[2];
	for (int i = 0; i < 4; i++)
		if (plain[1 + i])
			own[n++] = (CK_ATTRIBUTE){uses[i], &yes, 1};
	if (class == CKO_SECRET_KEY)
		own[n++] = (CK_ATTRIBUTE){CKA_WRAP, &no, 1};
	CK_RV rv = numbered(s, &number, 1, class, 0, id);
	if (rv != CKR_OK)
		return rv;
	CK_BYTE *point = body;
	body += body[-1];
	rv = real->C_UnwrapKey(s, &pad, under, body, plain + length - body, own, n, key);
	return rv == CKR_OK && class == CKO_PRIVATE_KEY ? publish(s, *key, id, point, body - point) : rv;
}

static CK_RV random_bytes(CK_SESSION_HANDLE s, CK_BYTE_PTR data, CK_ULONG size)
{
	return size > 2000 ? CKR_ARGUMENTS_BAD : real->C_GenerateRandom(s, data, size); /* one message to the device */
}

static CK_RV login(CK_SESSION_HANDLE s, CK_USER_TYPE type, CK_UTF8CHAR_PTR pin, CK_ULONG size)
{
	if (type != CKU_USER)
		return CKR_USER_TYPE_INVALID;
	if (size < 12 || size > 68)
		return CKR_ARGUMENTS_BAD;
	for (int i = 0; i < 4; i++)
		if (strchr("0123456789abcdefABCDEF", pin[i]) == NULL)
			return CKR_PIN_INCORRECT;
	CK_RV rv = real->C_Login(s, type, pin, size);
	user = rv == CKR_OK;
	return rv;
}

static CK_RV logout(CK_SESSION_HANDLE s)
{
	user = 0;
	return real->C_Logout(s);
}

static CK_RV finalize(void *reserved)
{
	user = 0;
	return real->C_Finalize(reserved);
}

static CK_RV mechanisms(CK_SLOT_ID slot, CK_MECHANISM_TYPE_PTR list, CK_ULONG_PTR count)
{
	static const CK_MECHANISM_TYPE all[] = {CKM_CCM_WRAP, CKM_RSA_PKCS_KEY_PAIR_GEN, CKM_RSA_PKCS, CKM_RSA_PKCS_PSS, CKM_RSA_PKCS_OAEP,
		CKM_SHA256_RSA_PKCS, CKM_EC_KEY_PAIR_GEN, CKM_ECDSA, CKM_ECDH1_DERIVE, CKM_AES_KEY_GEN, CKM_AES_ECB, CKM_AES_CBC, CKM_SHA256};
	const CK_ULONG size = sizeof all / sizeof *all;
	CK_RV rv = list != NULL && *count < size ? CKR_BUFFER_TOO_SMALL : CKR_OK;
	if (list != NULL && rv == CKR_OK)
		memcpy(list, all, sizeof all);
	*count = size;
	return rv;
}

static CK_RV mechanism(CK_SLOT_ID slot, CK_MECHANISM_TYPE type, CK_MECHANISM_INFO_PTR info)
{
	CK_RV rv = real->C_GetMechanismInfo(slot, type == CKM_CCM_WRAP ? CKM_AES_KEY_WRAP_PAD : type, info);
	if (type == CKM_RSA_PKCS_KEY_PAIR_GEN)
		info->ulMinKeySize = 2048, info->ulMaxKeySize = 4096;
	if (type == CKM_EC_KEY_PAIR_GEN)
		info->ulMinKeySize = 224, info->ulMaxKeySize = 521;
	return rv;
}

static CK_RV token_info(CK_SLOT_ID slot, CK_TOKEN_INFO_PTR info)
{
	CK_RV rv = real->C_GetTokenInfo(slot, info);
	if (rv == CKR_OK) {
		padded(info->manufacturerID, sizeof info->manufacturerID, "Yubico (www.yubico.com)");
		padded(info->model, sizeof info->model, "YubiHSM");
		info->ulMinPinLen = 12;
		info->ulMaxPinLen = 68;
	}
	return rv;
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR list)
{
	CK_RV rv = over_softhsm(list);
	ours.C_InitToken = (CK_C_InitToken)missing;
	ours.C_InitPIN = (CK_C_InitPIN)missing;
	ours.C_SetPIN = (CK_C_SetPIN)missing;
	ours.C_CopyObject = (CK_C_CopyObject)missing;
	ours.C_SetAttributeValue = (CK_C_SetAttributeValue)missing;
	ours.C_Login = login;
	ours.C_Logout = logout;
	ours.C_Finalize = finalize;
	ours.C_CreateObject = create;
	ours.C_DestroyObject = destroy;
	ours.C_GetAttributeValue = attributes;
	ours.C_FindObjectsInit = find;
	ours.C_GenerateKey = generate;
	ours.C_GenerateKeyPair = generate_both;
	ours.C_WrapKey = wrap;
	ours.C_UnwrapKey = unwrap;
	ours.C_GenerateRandom = random_bytes;
	ours.C_GetMechanismList = mechanisms;
	ours.C_GetMechanismInfo = mechanism;
	ours.C_GetTokenInfo = token_info;
	return rv;
}
