"""A tokenizer of Llama's kind that needs no download. llama.cpp's converter accepts it."""
import re

import transformers


def of_words(text):
    """Each word of the text is one token, and all else falls back to bytes.

    Merges only add a letter to the start of a word. So llama.cpp, which does not know their
    order, finds the same tokens.
    """
    words = ["▁" + word for word in re.findall(r"\w+", text)]
    starts = sorted({word[:end] for word in words for end in range(2, len(word) + 1)})
    tokens = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)),
              *sorted(set("".join(words))), *starts]
    return transformers.LlamaTokenizer(
        vocab={token: number for number, token in enumerate(tokens)},
        merges=[(start[:-1], start[-1]) for start in starts], pad_token="</s>")
