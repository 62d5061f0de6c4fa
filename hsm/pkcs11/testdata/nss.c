/*
 * An adapter for the real soft token of NSS, which departs from the standard in three ways (3.87.1):
 *
 *   - C_Initialize needs the folder of the database. It gets the folder of this module.
 *   - C_WrapKey and C_Encrypt announce fewer bytes than they then need.
 *   - C_UnwrapKey needs an attribute of NSS for a key on a curve.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>

#include "pkcs11go.h"

#define CKA_NSS_DB 0xD5A0DB00UL

static CK_FUNCTION_LIST_PTR real;
static CK_FUNCTION_LIST ours;

static CK_RV initialize(void *arguments)
{
	char settings[4200];
	struct {
		CK_C_INITIALIZE_ARGS standard;
		void *reserved;
	} longer = {*(CK_C_INITIALIZE_ARGS *)arguments, NULL};
	Dl_info self;
	if (dladdr(&ours, &self) == 0)
		return CKR_GENERAL_ERROR;
	int folder = strrchr(self.dli_fname, '/') - self.dli_fname;
	snprintf(settings, sizeof settings, "configdir='sql:%.*s' minPWLen=4", folder, self.dli_fname);
	longer.standard.pReserved = settings;
	return real->C_Initialize(&longer);
}

static CK_RV wrap(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE under, CK_OBJECT_HANDLE key,
		  CK_BYTE_PTR out, CK_ULONG_PTR size)
{
	CK_RV rv = real->C_WrapKey(s, m, under, key, out, size);
	if (rv == CKR_OK && out == NULL)
		*size += 15; /* RFC 5649 adds 8 bytes, and up to 7 of padding */
	return rv;
}

static CK_RV encrypt(CK_SESSION_HANDLE s, CK_BYTE_PTR in, CK_ULONG length, CK_BYTE_PTR out, CK_ULONG_PTR size)
{
	CK_RV rv = real->C_Encrypt(s, in, length, out, size);
	if (rv == CKR_OK && out == NULL)
		*size += 16; /* the tag of GCM */
	return rv;
}

static CK_RV unwrap(CK_SESSION_HANDLE s, CK_MECHANISM_PTR m, CK_OBJECT_HANDLE under, CK_BYTE_PTR in, CK_ULONG size,
		    CK_ATTRIBUTE_PTR template, CK_ULONG count, CK_OBJECT_HANDLE_PTR key)
{
	CK_ATTRIBUTE longer[count + 1];
	memcpy(longer, template, count * sizeof *template);
	longer[count] = (CK_ATTRIBUTE){CKA_NSS_DB, "", 1}; /* meant for the public point, which no use needs */
	return real->C_UnwrapKey(s, m, under, in, size, longer, count + 1, key);
}

CK_RV C_GetFunctionList(CK_FUNCTION_LIST_PTR_PTR list)
{
	void *module = dlopen("libsoftokn3.so", RTLD_NOW);
	CK_C_GetFunctionList get = module ? (CK_C_GetFunctionList)dlsym(module, "C_GetFunctionList") : NULL;
	CK_RV rv = get ? get(&real) : CKR_GENERAL_ERROR;
	if (rv == CKR_OK) {
		ours = *real;
		ours.C_Initialize = initialize;
		ours.C_WrapKey = wrap;
		ours.C_UnwrapKey = unwrap;
		ours.C_Encrypt = encrypt;
		*list = &ours;
	}
	return rv;
}
