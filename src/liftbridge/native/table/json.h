/*
 * Reads JSON for tables: finds the end of a value, and converts strings, numbers and times.
 *
 * It accepts what Python's `json` does, including NaN and Infinity, up to a depth of JSON_MAX_DEPTH.
 *
 * Invariants: nothing is read at or after `end`. Functions that return a position return NULL for invalid JSON.
 * Conversions take a slice that `json_skip` has accepted, and return false if the value does not fit.
 */
#ifndef LIFTBRIDGE_TABLE_JSON_H
#define LIFTBRIDGE_TABLE_JSON_H

#include <math.h>
#include <stdio.h>

#include "bytes.h"

enum { JSON_MAX_DEPTH = 256 };

#define EXACT_IN_DOUBLE (UINT64_C(1) << 53)

static inline bool is_digit(uint8_t c)
{
    return c >= '0' && c <= '9';
}

static inline const uint8_t *json_space(const uint8_t *p, const uint8_t *end)
{
    while (p < end && *p <= ' ' && (*p == ' ' || *p == '\n' || *p == '\t' || *p == '\r'))
        p++;
    return p;
}

/* The value of four hexadecimal digits, or -1. */
static inline int32_t json_hex(const uint8_t *p, const uint8_t *end)
{
    int32_t value = 0;
    if (end - p < 4)
        return -1;
    for (int i = 0; i < 4; i++) {
        uint8_t letter = p[i] | 0x20;
        if (!is_digit(p[i]) && (letter < 'a' || letter > 'f'))
            return -1;
        value = value << 4 | (is_digit(p[i]) ? p[i] - '0' : letter - 'a' + 10);
    }
    return value;
}

/* The byte that a backslash and this letter stand for, or 0. */
static inline uint8_t json_escaped(uint8_t letter)
{
    switch (letter) {
    case '"': case '\\': case '/': return letter;
    case 'b': return '\b';
    case 'f': return '\f';
    case 'n': return '\n';
    case 'r': return '\r';
    case 't': return '\t';
    default: return 0;
    }
}

/* Skips ordinary string bytes, eight at a time. Stops at a quote, a backslash, a control character or a non-ASCII byte,
 * or when fewer than eight bytes remain. */
PER_FIELD const uint8_t *json_skip_plain(const uint8_t *p, const uint8_t *end)
{
#if __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
    const uint64_t ones = 0x0101010101010101u;
    for (uint64_t word; end - p >= 8; p += 8) {
        memcpy(&word, p, 8);
        /* Set the top bit of each special byte. A borrow can also flag later bytes, but never an earlier one. */
        uint64_t found = word | (word - ones * ' ') | ((word ^ ones * '"') - ones) | ((word ^ ones * '\\') - ones);
        if ((found &= ones * 0x80))
            return p + __builtin_ctzll(found) / 8;
    }
#endif
    return p;
}

PER_FIELD const uint8_t *json_skip_string(const uint8_t *p, const uint8_t *end)
{
    if (p == end || *p != '"')
        return NULL;
    for (p++; (p = json_skip_plain(p, end)) < end;) {
        size_t step = 1;
        if (*p == '"')
            return p + 1;
        if (*p == '\\')
            step = end - p < 2 ? 0 : json_escaped(p[1]) ? 2 : p[1] == 'u' && json_hex(p + 2, end) >= 0 ? 6 : 0;
        else if ((int8_t)*p < ' ')
            step = *p < ' ' ? 0 : utf8_character(p, end);
        if (step == 0)
            return NULL;
        p += step;
    }
    return NULL;
}

static inline const uint8_t *json_skip_word(const uint8_t *p, const uint8_t *end, const char *word)
{
    size_t size = strlen(word);
    return (size_t)(end - p) >= size && memcmp(p, word, size) == 0 ? p + size : NULL;
}

static inline const uint8_t *json_skip_digits(const uint8_t *p, const uint8_t *end)
{
    const uint8_t *first = p;
    while (p < end && is_digit(*p))
        p++;
    return p > first ? p : NULL;
}

PER_FIELD const uint8_t *json_skip_number(const uint8_t *p, const uint8_t *end)
{
    p += p < end && *p == '-';
    if (p < end && *p == 'I')
        return json_skip_word(p, end, "Infinity");
    p = p < end && *p == '0' ? p + 1 : json_skip_digits(p, end);
    if (p != NULL && p < end && *p == '.')
        p = json_skip_digits(p + 1, end);
    if (p != NULL && p < end && (*p | 0x20) == 'e') {
        p++;
        p = json_skip_digits(p + (p < end && (*p == '+' || *p == '-')), end);
    }
    return p;
}

/* An iterator over the members of an object or the items of an array. */
typedef struct {
    const uint8_t *at, *end; /* `at` is past the container after its last item, and NULL after an error */
    uint8_t closing;
    bool begun;
    slice name, value; /* the name has its quotes */
} json_items;

static const uint8_t *json_skip(const uint8_t *p, const uint8_t *end, int depth);

/* `p` is at the opening bracket. */
static inline json_items json_open(const uint8_t *p, const uint8_t *end)
{
    return (json_items){.at = p + 1, .end = end, .closing = *p == '{' ? '}' : ']'};
}

static inline bool json_fail(json_items *items)
{
    items->at = NULL;
    return false;
}

/* Go to the next item. False at the end, and after an error. `depth` is that of the container. */
PER_FIELD bool json_next(json_items *items, int depth)
{
    const uint8_t *end = items->end, *p = json_space(items->at, end), *after;
    if (p == end)
        return json_fail(items);
    if (*p == items->closing) {
        items->at = p + 1;
        return false;
    }
    if (items->begun) {
        if (*p != ',')
            return json_fail(items);
        p = json_space(p + 1, end);
    }
    items->begun = true;
    if (items->closing == '}') {
        if ((after = json_skip_string(p, end)) == NULL)
            return json_fail(items);
        items->name = (slice){p, (size_t)(after - p)};
        p = json_space(after, end);
        if (p == end || *p != ':')
            return json_fail(items);
        p = json_space(p + 1, end);
    }
    if (p < end && *p == '"') /* skip strings and numbers inline, without calling json_skip */
        items->at = json_skip_string(p, end);
    else
        items->at = p < end && is_digit(*p) ? json_skip_number(p, end) : json_skip(p, end, depth + 1);
    if (items->at == NULL)
        return false;
    items->value = (slice){p, (size_t)(items->at - p)};
    return true;
}

/* Returns the position after the value at `p`, which is nested in `depth` containers. */
static const uint8_t *json_skip(const uint8_t *p, const uint8_t *end, int depth)
{
    if (p == end)
        return NULL;
    switch (*p) {
    case '"': return json_skip_string(p, end);
    case 't': return json_skip_word(p, end, "true");
    case 'f': return json_skip_word(p, end, "false");
    case 'n': return json_skip_word(p, end, "null");
    case 'N': return json_skip_word(p, end, "NaN");
    case '{':
    case '[': {
        json_items items = json_open(p, end);
        if (depth >= JSON_MAX_DEPTH)
            return NULL;
        while (json_next(&items, depth)) {
        }
        return items.at;
    }
    default: return json_skip_number(p, end);
    }
}

/* ---- strings ---- */

static inline void buffer_add_character(buffer *out, uint32_t code)
{
    size_t size = code < 0x80 ? 1 : code < 0x800 ? 2 : code < 0x10000 ? 3 : 4;
    uint8_t bytes[4];
    for (size_t i = size - 1; i > 0; i--, code >>= 6)
        bytes[i] = 0x80 | (code & 0x3F);
    bytes[0] = (uint8_t)(size == 1 ? code : 0xFF00u >> size | code);
    buffer_add(out, bytes, size);
}

PER_FIELD bool has_backslash(slice text)
{
    const uint64_t ones = 0x0101010101010101u;
    uint64_t first = 0, last = 0;
    if (text.size > 16)
        return memchr(text.at, '\\', text.size) != NULL;
    if (text.size < 4)
        return text.size && (text.at[0] == '\\' || text.at[text.size / 2] == '\\' || text.at[text.size - 1] == '\\');
    if (text.size >= 8) {
        memcpy(&first, text.at, 8);
        memcpy(&last, text.at + text.size - 8, 8);
    } else {
        memcpy(&first, text.at, 4);
        memcpy(&last, text.at + text.size - 4, 4);
    }
    first ^= ones * '\\';
    last ^= ones * '\\';
    return (((first - ones) & ~first) | ((last - ones) & ~last)) & ones * 0x80;
}

/* Unescapes `text` into `scratch` and points `text` there. Fails on a lone surrogate, which UTF-8 cannot represent. */
static bool json_unescape(slice *text, buffer *scratch)
{
    const uint8_t *p = text->at, *end = p + text->size;
    scratch->size = 0;
    for (const uint8_t *escape = memchr(p, '\\', text->size); escape != NULL;
         escape = memchr(p, '\\', (size_t)(end - p))) {
        buffer_add(scratch, p, (size_t)(escape - p));
        if (end - escape < 2)
            return false;
        int32_t code = escape[1] == 'u' ? json_hex(escape + 2, end) : json_escaped(escape[1]);
        if (code < 0)
            return false;
        p = escape + (escape[1] == 'u' ? 6 : 2);
        if (code >= 0xD800 && code < 0xE000) {
            int32_t low = end - p >= 2 && p[0] == '\\' && p[1] == 'u' ? json_hex(p + 2, end) : -1;
            if (code >= 0xDC00 || low < 0xDC00 || low >= 0xE000)
                return false;
            code = 0x10000 + ((code - 0xD800) << 10) + (low - 0xDC00);
            p += 6;
        }
        buffer_add_character(scratch, (uint32_t)code);
    }
    buffer_add(scratch, p, (size_t)(end - p));
    *text = (slice){scratch->data, scratch->size};
    return true;
}

/* The text of a string. It is in `scratch` if it has escapes. */
PER_FIELD bool json_string(slice value, buffer *scratch, slice *text)
{
    if (value.size < 2 || value.at[0] != '"')
        return false;
    *text = (slice){value.at + 1, value.size - 2};
    return !has_backslash(*text) || json_unescape(text, scratch);
}

/* Append valid UTF-8 as a string of JSON. */
static void json_write_string(buffer *out, slice text)
{
    buffer_add(out, "\"", 1);
    for (size_t i = 0; i < text.size; i++) {
        uint8_t c = text.at[i];
        char escape[8];
        if (c < ' ' || c == '"' || c == '\\')
            buffer_add(out, escape, (size_t)snprintf(escape, sizeof escape, c < ' ' ? "\\u%04x" : "\\%c", c));
        else
            buffer_add(out, &c, 1);
    }
    buffer_add(out, "\"", 1);
}

/* ---- numbers ---- */

/* Returns the double nearest to `digits` * 10^`exponent`, ignoring any decimal point in `digits`. */
static double json_round(slice digits, int64_t exponent, buffer *scratch)
{
    /* strtod rounds correctly. The decimal point is removed, because its character depends on the locale. */
    scratch->size = 0;
    char *text = (char *)buffer_room(scratch, digits.size + 24), *out = text;
    if (text == NULL)
        return 0;
    for (size_t i = 0; i < digits.size; i++)
        if (digits.at[i] != '.')
            *out++ = (char)digits.at[i];
    snprintf(out, 24, "e%lld", (long long)exponent);
    return strtod(text, NULL);
}

/* Converts a number to the nearest double. Fails if it overflows. */
static inline bool json_double(slice value, buffer *scratch, double *result)
{
    static const double powers[] = {1e0,  1e1,  1e2,  1e3,  1e4,  1e5,  1e6,  1e7,  1e8,  1e9,  1e10, 1e11,
                                    1e12, 1e13, 1e14, 1e15, 1e16, 1e17, 1e18, 1e19, 1e20, 1e21, 1e22};
    const uint8_t *p = value.at, *end = p + value.size;
    bool negative = p < end && *p == '-', fraction = false;
    p += negative;
    if (p < end && (*p == 'N' || *p == 'I')) {
        *result = *p == 'N' ? NAN : negative ? -INFINITY : INFINITY;
        return true;
    }
    if (p == end || !is_digit(*p))
        return false;
    slice digits = {p, 0};
    uint64_t whole = 0;
    int64_t exponent = 0, written = 0;
    for (; p < end && (*p | 0x20) != 'e'; p++, digits.size++) {
        exponent -= fraction;
        if (*p == '.')
            fraction = true;
        else if (whole < EXACT_IN_DOUBLE)
            whole = whole * 10 + (uint64_t)(*p - '0');
    }
    for (const uint8_t *q = p; q < end; q++)
        if (is_digit(*q) && written < INT64_C(1) << 40)
            written = written * 10 + (*q - '0');
    exponent += end - p > 1 && p[1] == '-' ? -written : written;
    if (whole < EXACT_IN_DOUBLE && exponent >= -22 && exponent <= 22) /* exact operands, so only one rounding */
        *result = exponent < 0 ? (double)whole / powers[-exponent] : (double)whole * powers[exponent];
    else
        *result = json_round(digits, exponent, scratch);
    if (negative)
        *result = -*result;
    return !isinf(*result);
}

/* Whether a number is written as an integer, and exceeds 2^53, above which a double may round it. */
static inline bool json_is_large_integer(slice value)
{
    size_t sign = value.at[0] == '-', digits = value.size - sign;
    const uint8_t *end = value.at + value.size;
    return digits >= 16 && json_skip_digits(value.at + sign, end) == end &&
           (digits > 16 || memcmp(value.at + sign, "9007199254740992", 16) > 0);
}

/* Converts a number to a 64-bit integer. Forms such as 3.0 and 1e3 are accepted below 2^53. */
static inline bool json_integer(slice value, bool is_signed, buffer *scratch, uint64_t *result)
{
    bool negative = value.size && value.at[0] == '-';
    uint64_t size = 0;
    size_t i = negative;
    for (; i < value.size && is_digit(value.at[i]); i++)
        if (__builtin_mul_overflow(size, 10, &size) || __builtin_add_overflow(size, value.at[i] - '0', &size))
            break;
    if (i < value.size) {
        double number;
        if (!json_double(value, scratch, &number) || !(fabs(number) < (double)EXACT_IN_DOUBLE))
            return false;
        size = (uint64_t)fabs(number);
        if ((double)size != fabs(number))
            return false;
    }
    *result = negative ? 0 - size : size;
    return is_signed ? size <= (uint64_t)INT64_MAX + negative : !negative || size == 0;
}

/* ---- times ---- */

/* Take one of these characters from `rest`. */
static inline bool time_mark(slice *rest, const char *marks)
{
    if (rest->size == 0 || rest->at[0] == 0 || strchr(marks, rest->at[0]) == NULL)
        return false;
    *rest = (slice){rest->at + 1, rest->size - 1};
    return true;
}

/* Takes a number of exactly `digits` digits from `rest`. Fails if it exceeds `most`. */
static inline bool time_part(slice *rest, size_t digits, int64_t most, int64_t *part)
{
    *part = 0;
    for (size_t i = 0; i < digits; i++) {
        if (i >= rest->size || !is_digit(rest->at[i]))
            return false;
        *part = *part * 10 + (rest->at[i] - '0');
    }
    *rest = (slice){rest->at + digits, rest->size - digits};
    return *part <= most;
}

/* Take YYYY-MM-DD from `rest`, as days since 1970. */
static inline bool time_date(slice *rest, int64_t *days)
{
    static const int before[] = {0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334, 365};
    int64_t year, month, day;
    if (!time_part(rest, 4, 9999, &year) || !time_mark(rest, "-") || !time_part(rest, 2, 12, &month) ||
        !time_mark(rest, "-") || !time_part(rest, 2, 31, &day) || !year || !month || !day)
        return false;
    bool leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    int64_t past = year - 1, days_until_1970 = 719162;
    *days = past * 365 + past / 4 - past / 100 + past / 400 + before[month - 1] + (leap && month > 2) + day - 1 -
            days_until_1970;
    return day <= before[month] - before[month - 1] + (leap && month == 2);
}

/* Converts an RFC 3339 time to ns since 1970. A missing zone means UTC, and a bare date means midnight. */
static inline bool time_of_text(slice rest, int64_t *result)
{
    int64_t days, hour = 0, minute = 0, second = 0, nanoseconds = 0, zone_hour = 0, zone_minute = 0, digit, sign = 1;
    if (!time_date(&rest, &days))
        return false;
    if (time_mark(&rest, "Tt ")) {
        if (!time_part(&rest, 2, 23, &hour) || !time_mark(&rest, ":") || !time_part(&rest, 2, 59, &minute) ||
            !time_mark(&rest, ":") || !time_part(&rest, 2, 59, &second))
            return false;
        if (time_mark(&rest, ".")) {
            int64_t unit = 1000000000;
            while (time_part(&rest, 1, 9, &digit))
                nanoseconds += digit * (unit /= 10);
            if (unit == 1000000000)
                return false;
        }
        sign = rest.size && rest.at[0] == '-' ? -1 : 1;
        if (!time_mark(&rest, "Zz") && time_mark(&rest, "+-")) {
            if (!time_part(&rest, 2, 23, &zone_hour))
                return false;
            if ((time_mark(&rest, ":") || rest.size) && !time_part(&rest, 2, 59, &zone_minute))
                return false;
        }
    }
    second += ((days * 24 + hour - sign * zone_hour) * 60 + minute - sign * zone_minute) * 60;
    return rest.size == 0 && !__builtin_mul_overflow(second, 1000000000, result) &&
           !__builtin_add_overflow(*result, nanoseconds, result);
}

#endif
