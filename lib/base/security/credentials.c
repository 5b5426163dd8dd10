#include "lib/base/security/credentials.h"

#include <ctype.h>
#include <string.h>

#include "lib/base/base.h"

#define TOKEN_BYTES_MIN 20       /* a shorter value of `token` is a word of a vocabulary */
#define SECRET_DIGITS_MIN 4      /* a shorter number is that of a label, as in `"B-PASSWORD": 12` */
#define VOCABULARY_WORDS_MIN 200 /* so many lines such as `"secret": 3595` are a vocabulary */

/* `token` alone is too common, as in added_tokens.json and next_token.yaml. */
static const char *const secret_names[] = {
    "secret",          "credential",      "password",    "api_key",    "api-key",
    "apikey",          "hf_token",        "api_token",   "auth_token", "access_token",
    "service_account", "service-account", "kaggle.json", NULL};
static const char *const secret_texts[] = {"PRIVATE KEY-----", "AGE-SECRET-KEY-", "client-key-data",
                                           NULL};
/* The ends of keys, in lower case and without `_` and `-`. `key`, `pass` and `token` alone are too
 * common, as in text_key, num_pass and pad_token. */
static const char *const secret_keys[] = {
    "secret",       "password",     "passwd",    "apikey",       "secretkey", "accesskey",
    "privatekey",   "accesstoken",  "authtoken", "hftoken",      "hubtoken",  "apitoken",
    "refreshtoken", "sessiontoken", "dbpass",    "databasepass", "sqlpass",   "pgpass",
    "postgrespass", "redispass",    "smtppass",  "adminpass",    "wandbkey",  "wandbtoken",
    "openaikey",    "githubtoken"};
static const char *const no_values[] = {"null", "none", "true", "false"};

static bool has_word(const char *text, const char *const *list)
{
    while (*list && !strcasestr(text, *list))
        list++;
    return *list != NULL;
}

static size_t word_bytes(const char *text)
{
    size_t n = 0;
    while (isalnum((unsigned char)text[n]) || text[n] == '_' || text[n] == '-')
        n++;
    return n;
}

static bool is_word(const char *text, const char *word)
{
    return word_bytes(text) == strlen(word) && strncasecmp(text, word, strlen(word)) == 0;
}

static bool key_ends_with(const char *key, const char *end)
{
    size_t left = strlen(end);
    for (size_t at = word_bytes(key); at && left; at--)
        if (tolower((unsigned char)key[at - 1]) == end[left - 1])
            left--;
        else if (isalnum((unsigned char)key[at - 1]))
            break;
    return !left;
}

static bool is_secret_key(const char *key)
{
    for (unsigned i = 0; i < ARRAY_LEN(secret_keys); i++)
        if (key_ends_with(key, secret_keys[i]))
            return true;
    return false;
}

/* Returns the literal that follows a key, or NULL. References and placeholders are no literals. */
static const char *literal_after(const char *at, bool is_python)
{
    const bool is_key_quoted = *at == '"' || *at == '\'';
    at += is_key_quoted;
    at += strspn(at, " \t");
    if (*at != ':' && *at != '=')
        return NULL;
    at += 1 + strspn(at + 1, is_key_quoted ? " \t\r\n" : " \t");
    if (*at == '"' || *at == '\'')
        return strchr("\"'${<?:,] \r\n", at[1]) ? NULL : at + 1;
    for (unsigned i = 0; i < ARRAY_LEN(no_values); i++)
        if (is_word(at, no_values[i]))
            return NULL;
    return is_python || strchr("${[<?~!%*#=,}\r\n", *at) ? NULL : at; /* code names a variable */
}

/* Whether a key and its value look like a secret. `pwd` may also be the working folder, and
 * `hf_key` the name of a tensor. */
static bool is_secret_pair(const char *key, const char *value)
{
    return is_secret_key(key) || (key_ends_with(key, "pwd") && !strchr("/.~`+)", *value)) ||
           (is_word(key, "viaduct") && is_word(value, "v1")) ||
           ((is_word(key, "token") || key_ends_with(key, "hfkey")) &&
            word_bytes(value) >= TOKEN_BYTES_MIN);
}

/* Whether a key is in a text like Server=db;Pwd=word; which has no quotes, even in code. */
static bool is_in_connection_string(const char *text, const char *key)
{
    const char *sign = key + word_bytes(key);
    if (key == text || key[-1] != ';' || *sign != '=')
        return false;
    const char end = sign[strcspn(sign, ";\"'([ \r\n")];
    return end && strchr(";\"'", end) && sign[1] != ';';
}

/* Whether `at` is the "://" of a URL like postgres://name:password@host. */
static bool is_url_with_password(const char *at)
{
    if (strncmp(at, "://", strlen("://")) != 0)
        return false;
    at += strlen("://");
    at += strcspn(at, ":/@ \t\r\n\"'");
    if (*at++ != ':' || strchr("${<%*@", *at))
        return false;
    return at[strcspn(at, "/@ \t\r\n\"'")] == '@';
}

bool secrets_in_text(const char *text, bool is_python)
{
    size_t numbers = 0;
    bool has_secret_number = false;
    for (const char *at = text; *at;) {
        const size_t n = word_bytes(at);
        const char *value =
            n ? literal_after(at + n, is_python && !is_in_connection_string(text, at)) : NULL;
        const bool is_secret = value && is_secret_pair(at, value);
        if (value && strchr("\"'", at[n]) && isdigit((unsigned char)*value) &&
            !strchr("\"'", value[-1])) {
            numbers++;
            has_secret_number |= is_secret && word_bytes(value) >= SECRET_DIGITS_MIN;
        } else if (is_secret) {
            return true;
        }
        if (is_url_with_password(at))
            return true;
        if (strncmp(at, "${", 2) == 0)
            at += strcspn(at, "}\n");
        else
            at += n ? n : 1;
    }
    return (has_secret_number && numbers < VOCABULARY_WORDS_MIN) || has_word(text, secret_texts);
}

/* Whether a path suggests a secret. Kubernetes mounts plain files through `..data`. */
bool secrets_in_name(const char *path)
{
    const char *slash = strrchr(path, '/'), *part = slash ? slash + 1 : path;
    for (const char *dot = path; (dot = strchr(dot, '.')); dot++)
        if ((dot == path || dot[-1] == '/') && dot[1] != '.')
            return true;
    return has_word(path, secret_names) || is_word(part, "token") || is_secret_key(part);
}
