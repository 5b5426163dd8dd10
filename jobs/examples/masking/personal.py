"""Replaces personal data in a text, with Presidio's recognizers that need no language model."""
from presidio_analyzer import predefined_recognizers as known


class OfflineEmailRecognizer(known.EmailRecognizer):
    def validate_result(self, pattern_text: str) -> bool:
        """Presidio's own check downloads a list of domains."""
        return "@" in pattern_text


RECOGNIZERS = (OfflineEmailRecognizer(), known.CreditCardRecognizer(), known.IbanRecognizer(),
               known.IpRecognizer(), known.PhoneRecognizer())


def mask(text: str) -> str:
    """Matches that overlap become one placeholder."""
    matches = [match for each in RECOGNIZERS
               for match in each.analyze(text, each.supported_entities)]
    parts, end = [], 0
    for match in sorted(matches, key=lambda match: (match.start, -match.score)):
        if match.start >= end:
            parts += [text[end:match.start], f"<{match.entity_type}>"]
        end = max(end, match.end)
    return "".join(parts) + text[end:]
