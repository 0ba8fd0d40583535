// The loss and gradient of a small Llama or Mixtral. small_llama.py defines LAYERS, HIDDEN, MLP, EXPERTS, VOCAB and TIED.
//
// A sequence has 32 tokens and an attention head has 32 features. Activations are stored as one row per feature, so that
// every inner loop runs over the tokens. All functions named *_backward add to the gradients that they are given.

#include <float.h>
#include <math.h>
#include <stdint.h>
#include <string.h>

#define TOKENS 32
#define HEAD 32
#define HEAD_PART 32  // rows of the language model head
#define ROUTED (EXPERTS > 1 ? EXPERTS : 0)  // a Llama has one expert and no router
#define EACH(index, count) for (int index = 0; index < (count); index++)

typedef float Row[TOKENS];
#ifdef __AVX512F__
#define NUM_LANES 16
#define TILE_ROWS 8
#define prefetch __builtin_prefetch
#define WIDE_VECTORS __attribute__((target("prefer-vector-width=512")))
#else
#define NUM_LANES 8
#define TILE_ROWS 4
#define prefetch(...)  // With the smaller tile, it costs more than it saves.
#define WIDE_VECTORS
#endif
typedef float Lanes __attribute__((vector_size(NUM_LANES * sizeof(float)), aligned(4), may_alias));

// The fields are in the order of `model.parameters()`.
typedef struct {
    float query_key_value[3 * HIDDEN * HIDDEN], output[HIDDEN * HIDDEN];
    float router[ROUTED * HIDDEN], gate_up[EXPERTS][2 * MLP * HIDDEN], down[EXPERTS][HIDDEN * MLP];
    float attention_norm[HIDDEN], mlp_norm[HIDDEN];
} Layer;

typedef struct {
    float embedding[VOCAB][HIDDEN];
    Layer layers[LAYERS];
    float norm[HIDDEN], head[TIED ? 0 : VOCAB * HIDDEN];
} Model;

#define HEAD_OF(model) (TIED ? (float *)(model)->embedding : (float *)(model)->head)

typedef struct {
    Row scale, unit[HIDDEN], output[HIDDEN];
} Norm;

typedef struct {
    Norm attention_norm, mlp_norm;
    Row query_key_value[3 * HIDDEN], attention[HIDDEN], attended[HIDDEN];
    Row routing[EXPERTS], gate_up[EXPERTS][2 * MLP], sigmoid[EXPERTS][MLP], gated[EXPERTS][MLP];
} Activations;

typedef struct {
    Activations layers[LAYERS];
    Norm norm;
} Pass;

int pass_bytes(void) { return sizeof(Pass); }

static Row cosines[HEAD / 2], sines[HEAD / 2];

__attribute__((constructor)) static void compute_rotary_angles(void) {
    EACH(pair, HEAD / 2) EACH(t, TOKENS) {
        double angle = t * pow(10000, -2.0 * pair / HEAD);
        cosines[pair][t] = cos(angle);
        sines[pair][t] = sin(angle);
    }
}

// out += left @ right, in tiles that fit the registers. `left` has the given strides, and the others are contiguous.
// The weights and gradients of the largest model do not fit the cache, so each tile fetches those that come next.
static inline void multiply(float *out, const float *left, int row_stride, int inner_stride, const float *right,
                            int num_rows, int num_inner, int num_columns) {
    for (int row = 0; row < num_rows; row += TILE_ROWS) {
        for (int column = 0; column < num_columns; column += 2 * NUM_LANES) {
            Lanes sums[TILE_ROWS][2] = {0};
            EACH(i, TILE_ROWS) EACH(j, 2) prefetch((Lanes *)(out + (row + i) * num_columns + column) + j, 1);
#pragma GCC unroll 4
            EACH(inner, num_inner) {
                const Lanes *line = (const Lanes *)(right + inner * num_columns + column);
                prefetch(inner_stride == 1 ? left + (row + TILE_ROWS) * row_stride + inner * TILE_ROWS
                                           : left + row + NUM_LANES + inner * inner_stride);
                EACH(i, TILE_ROWS) EACH(j, 2) sums[i][j] += left[(row + i) * row_stride + inner * inner_stride] * line[j];
            }
            EACH(i, TILE_ROWS) EACH(j, 2) ((Lanes *)(out + (row + i) * num_columns + column))[j] += sums[i][j];
        }
    }
}

static void add_linear(Row *y, const float *weight, Row *x, int num_out, int num_in) {
    multiply(*y, weight, num_in, 1, *x, num_out, num_in, TOKENS);
}

static void add_transposed_linear(Row *x, const float *weight, Row *y, int num_out, int num_in) {
    multiply(*x, weight, 1, num_in, *y, num_in, num_out, TOKENS);
}

static void add_outer_product(float *weight, Row *y, Row *x, int num_out, int num_in) {
    _Alignas(64) float transposed[TOKENS * num_in];
    EACH(t, TOKENS) EACH(i, num_in) transposed[t * num_in + i] = x[i][t];
    multiply(weight, *y, TOKENS, 1, transposed, num_out, TOKENS, num_in);
}

static void linear_backward(Row *d_x, float *d_weight, Row *d_y, const float *weight, Row *x, int num_out, int num_in) {
    add_transposed_linear(d_x, weight, d_y, num_out, num_in);
    add_outer_product(d_weight, d_y, x, num_out, num_in);
}

static void normalize(Norm *restrict norm, const float *weight, Row *x) {
    Row squares = {0};
    EACH(i, HIDDEN) EACH(t, TOKENS) squares[t] += x[i][t] * x[i][t];
    EACH(t, TOKENS) norm->scale[t] = 1 / sqrtf(squares[t] / HIDDEN + 1e-6f);
    EACH(i, HIDDEN) EACH(t, TOKENS) {
        norm->unit[i][t] = x[i][t] * norm->scale[t];
        norm->output[i][t] = norm->unit[i][t] * weight[i];
    }
}

static void normalize_backward(Row *restrict d_x, float *restrict d_weight, Row *d_y, const float *weight, Norm *norm) {
    Row radial = {0};
    EACH(i, HIDDEN) EACH(t, TOKENS) {
        d_weight[i] += d_y[i][t] * norm->unit[i][t];
        radial[t] += d_y[i][t] * norm->output[i][t] / HIDDEN;
    }
    EACH(i, HIDDEN) EACH(t, TOKENS) d_x[i][t] += (d_y[i][t] * weight[i] - norm->unit[i][t] * radial[t]) * norm->scale[t];
}

static void softmax(Row *x, int num_rows) {
    Row largest, sum = {0};
    memcpy(largest, x[0], sizeof largest);
    EACH(i, num_rows) EACH(t, TOKENS) largest[t] = fmaxf(largest[t], x[i][t]);
    EACH(i, num_rows) EACH(t, TOKENS) {
        x[i][t] = expf(fmaxf(x[i][t] - largest[t], -40));  // the bound avoids denormal numbers, which are slow
        sum[t] += x[i][t];
    }
    EACH(i, num_rows) EACH(t, TOKENS) x[i][t] /= sum[t];
}

// Apply the rotary embedding to all queries and keys, or with a direction of -1 to their gradients.
static void rotate(Row *query_key, float direction) {
    for (Row *head = query_key; head < query_key + 2 * HIDDEN; head += HEAD) {
        EACH(pair, HEAD / 2) EACH(t, TOKENS) {
            float first = head[pair][t], second = head[pair + HEAD / 2][t], sine = direction * sines[pair][t];
            head[pair][t] = first * cosines[pair][t] - second * sine;
            head[pair + HEAD / 2][t] = second * cosines[pair][t] + first * sine;
        }
    }
}

static void attention_forward(Row *x, const Layer *layer, Activations *saved) {
    normalize(&saved->attention_norm, layer->attention_norm, x);
    add_linear(saved->query_key_value, layer->query_key_value, saved->attention_norm.output, 3 * HIDDEN, HIDDEN);
    rotate(saved->query_key_value, 1);
    for (int head = 0; head < HIDDEN; head += HEAD) {
        Row *query = saved->query_key_value + head, *key = query + HIDDEN, *value = key + HIDDEN;
        Row *scores = saved->attention + head;
        add_transposed_linear(scores, *key, query, HEAD, TOKENS);
        EACH(source, TOKENS) EACH(t, TOKENS) scores[source][t] = source <= t ? scores[source][t] / sqrtf(HEAD) : -1e30f;
        softmax(scores, TOKENS);
        add_linear(saved->attended + head, *value, scores, HEAD, TOKENS);
    }
    add_linear(x, layer->output, saved->attended, HIDDEN, HIDDEN);
}

static void attention_backward(Row *d_x, Layer *d_layer, const Layer *layer, Activations *saved) {
    _Alignas(64) Row d_attended[HIDDEN] = {0}, d_query_key_value[3 * HIDDEN] = {0}, d_normed[HIDDEN] = {0};
    linear_backward(d_attended, d_layer->output, d_x, layer->output, saved->attended, HIDDEN, HIDDEN);
    for (int head = 0; head < HIDDEN; head += HEAD) {
        Row *query = saved->query_key_value + head, *key = query + HIDDEN, *value = key + HIDDEN;
        Row *d_query = d_query_key_value + head, *d_key = d_query + HIDDEN, *d_value = d_key + HIDDEN;
        Row *attention = saved->attention + head;
        _Alignas(64) Row d_scores[TOKENS] = {0}, mean = {0};
        linear_backward(d_scores, *d_value, d_attended + head, *value, attention, HEAD, TOKENS);
        EACH(source, TOKENS) EACH(t, TOKENS) mean[t] += d_scores[source][t] * attention[source][t];
        EACH(source, TOKENS) EACH(t, TOKENS) {
            d_scores[source][t] = (d_scores[source][t] - mean[t]) * attention[source][t] / sqrtf(HEAD);
        }
        add_linear(d_query, *key, d_scores, HEAD, TOKENS);
        add_outer_product(*d_key, query, d_scores, HEAD, TOKENS);
    }
    rotate(d_query_key_value, -1);
    linear_backward(d_normed, d_layer->query_key_value, d_query_key_value, layer->query_key_value,
                    saved->attention_norm.output, 3 * HIDDEN, HIDDEN);
    normalize_backward(d_x, d_layer->attention_norm, d_normed, layer->attention_norm, &saved->attention_norm);
}

// Give each token's two best experts the softmax of their scores, and the others a weight of 0.
static void route(Row *routing, const float *router, Row *x) {
    Row scores[EXPERTS] = {0};
    EACH(e, ROUTED) EACH(i, HIDDEN) EACH(t, TOKENS) scores[e][t] += router[e * HIDDEN + i] * x[i][t];
    EACH(e, EXPERTS) EACH(t, TOKENS) {
        int num_better = 0;
        EACH(other, EXPERTS) num_better += scores[other][t] > scores[e][t];
        routing[e][t] = num_better < 2 ? scores[e][t] : -1e30f;
    }
    softmax(routing, EXPERTS);
}

static void route_backward(Row *d_x, float *d_router, Row *d_routing, const float *router, Row *routing, Row *x) {
    Row mean = {0};
    EACH(e, ROUTED) EACH(t, TOKENS) mean[t] += d_routing[e][t] * routing[e][t];
    EACH(e, ROUTED) EACH(i, HIDDEN) EACH(t, TOKENS) {
        float d_score = (d_routing[e][t] - mean[t]) * routing[e][t];
        d_router[e * HIDDEN + i] += d_score * x[i][t];
        d_x[i][t] += d_score * router[e * HIDDEN + i];
    }
}

static void mlp_forward(Row *x, const Layer *layer, Activations *saved) {
    normalize(&saved->mlp_norm, layer->mlp_norm, x);
    route(saved->routing, layer->router, saved->mlp_norm.output);
    EACH(e, EXPERTS) {
        add_linear(saved->gate_up[e], layer->gate_up[e], saved->mlp_norm.output, 2 * MLP, HIDDEN);
        EACH(i, MLP) EACH(t, TOKENS) {
            float gate = saved->gate_up[e][i][t], up = saved->gate_up[e][MLP + i][t];
            saved->sigmoid[e][i][t] = 1 / (1 + expf(fminf(-gate, 40)));
            saved->gated[e][i][t] = gate * saved->sigmoid[e][i][t] * up * saved->routing[e][t];
        }
        add_linear(x, layer->down[e], saved->gated[e], HIDDEN, MLP);
    }
}

static void mlp_backward(Row *d_x, Layer *d_layer, const Layer *layer, Activations *saved) {
    _Alignas(64) Row d_normed[HIDDEN] = {0}, d_routing[EXPERTS] = {0};
    Row *normed = saved->mlp_norm.output;
    EACH(e, EXPERTS) {
        _Alignas(64) Row d_gated[MLP] = {0}, d_gate_up[2 * MLP];
        linear_backward(d_gated, d_layer->down[e], d_x, layer->down[e], saved->gated[e], HIDDEN, MLP);
        EACH(i, MLP) EACH(t, TOKENS) {
            float gate = saved->gate_up[e][i][t], up = saved->gate_up[e][MLP + i][t], sigmoid = saved->sigmoid[e][i][t];
            float d_product = d_gated[i][t] * saved->routing[e][t];
            d_routing[e][t] += d_gated[i][t] * gate * sigmoid * up;
            d_gate_up[i][t] = d_product * up * sigmoid * (1 + gate * (1 - sigmoid));
            d_gate_up[MLP + i][t] = d_product * gate * sigmoid;
        }
        linear_backward(d_normed, d_layer->gate_up[e], d_gate_up, layer->gate_up[e], normed, 2 * MLP, HIDDEN);
    }
    route_backward(d_normed, d_layer->router, d_routing, layer->router, saved->routing, normed);
    normalize_backward(d_x, d_layer->mlp_norm, d_normed, layer->mlp_norm, &saved->mlp_norm);
}

static void body_forward(Pass *saved, const Model *model, const int64_t *inputs) {
    _Alignas(64) Row x[HIDDEN];
    memset(saved, 0, sizeof *saved);
    EACH(t, TOKENS) EACH(i, HIDDEN) x[i][t] = model->embedding[inputs[t]][i];
    EACH(index, LAYERS) {
        attention_forward(x, &model->layers[index], &saved->layers[index]);
        mlp_forward(x, &model->layers[index], &saved->layers[index]);
    }
    normalize(&saved->norm, model->norm, x);
}

static void body_backward(Model *d_model, Row *d_normed, Pass *saved, const Model *model, const int64_t *inputs) {
    _Alignas(64) Row d_x[HIDDEN] = {0};
    normalize_backward(d_x, d_model->norm, d_normed, model->norm, &saved->norm);
    for (int index = LAYERS - 1; index >= 0; index--) {
        mlp_backward(d_x, &d_model->layers[index], &model->layers[index], &saved->layers[index]);
        attention_backward(d_x, &d_model->layers[index], &model->layers[index], &saved->layers[index]);
    }
    EACH(t, TOKENS) EACH(i, HIDDEN) d_model->embedding[inputs[t]][i] += d_x[i][t];
}

// Compute the logits of one sequence.
void forward(Row *logits, Pass *saved, const Model *model, const int64_t *inputs) {
    body_forward(saved, model, inputs);
    memset(logits, 0, VOCAB * sizeof(Row));
    add_linear(logits, HEAD_OF(model), saved->norm.output, VOCAB, HIDDEN);
}

// Add the gradient of one sequence to `d_model`.
void backward(Model *d_model, Row *d_logits, Pass *saved, const Model *model, const int64_t *inputs) {
    _Alignas(64) Row d_normed[HIDDEN] = {0};
    linear_backward(d_normed, HEAD_OF(d_model), d_logits, HEAD_OF(model), saved->norm.output, VOCAB, HIDDEN);
    body_backward(d_model, d_normed, saved, model, inputs);
}

// Return the summed loss of one sequence. Unless `d_model` is null, add `scale` times its gradient to it.
static float sequence_loss(Model *d_model, const Model *model, const int64_t *inputs, const int64_t *targets, float scale) {
    _Alignas(64) Pass saved;
    _Alignas(64) Row predicted[VOCAB];
    forward(predicted, &saved, model, inputs);
    softmax(predicted, VOCAB);
    float loss = 0;
    EACH(t, TOKENS) loss -= logf(predicted[targets[t]][t]);
    if (!d_model) return loss;

    Row *d_logits = predicted;
    EACH(t, TOKENS) d_logits[targets[t]][t] -= 1;
    EACH(i, VOCAB) EACH(t, TOKENS) d_logits[i][t] *= scale;
    backward(d_model, d_logits, &saved, model, inputs);
    return loss;
}

// e to the power of x, for x between -40 and 40. Unlike expf, it is inlined into vectorized loops.
static inline float exponential(float x) {
    float power = x * 1.44269504f, whole = rintf(power), f = power - whole;
    union { int32_t bits; float value; } scale = {((int32_t)whole + 127) << 23};
    float tail = 0.0555033247f + f * (0.00961843736f + f * (0.00133988744f + f * 0.000153533619f));
    return scale.value * (1 + f * (0.693147203f + f * (0.240226479f + f * tail)));
}

// A faster `sequence_loss` for a large vocabulary. The head is processed in parts that fit the cache. `odds` are relative
// to the target's probability, and instead of normalizing them, the smaller operand of each product is divided by their sum.
WIDE_VECTORS static float fused_loss(Model *d_model, const Model *model, const int64_t *inputs, const int64_t *targets, float scale) {
    _Alignas(64) Pass saved;
    _Alignas(64) Row odds[VOCAB], target = {0}, sum = {0}, d_normed[HIDDEN] = {0}, scaled[HIDDEN];
    const float *head = HEAD_OF(model);
    Row *normed = saved.norm.output;
    body_forward(&saved, model, inputs);
    EACH(t, TOKENS) EACH(i, HIDDEN) target[t] += head[targets[t] * HIDDEN + i] * normed[i][t];
    for (int first = 0; first < VOCAB; first += HEAD_PART) {
        Row *part = odds + first;
        EACH(i, HEAD_PART) EACH(t, TOKENS) part[i][t] = -target[t];
        add_linear(part, head + first * HIDDEN, normed, HEAD_PART, HIDDEN);
        EACH(i, HEAD_PART) EACH(t, TOKENS) {
            part[i][t] = exponential(fmaxf(fminf(part[i][t], 40), -40));
            sum[t] += part[i][t];
        }
        if (d_model) add_transposed_linear(d_normed, head + first * HIDDEN, part, HEAD_PART, HIDDEN);
    }
    float loss = 0;
    EACH(t, TOKENS) loss += logf(sum[t]);
    if (!d_model) return loss;

    EACH(t, TOKENS) odds[targets[t]][t] -= sum[t];
    EACH(i, HIDDEN) EACH(t, TOKENS) {
        d_normed[i][t] = scale * (d_normed[i][t] / sum[t] - head[targets[t] * HIDDEN + i]);
        scaled[i][t] = scale * normed[i][t] / sum[t];
    }
    add_outer_product(HEAD_OF(d_model), odds, scaled, VOCAB, HIDDEN);
    body_backward(d_model, d_normed, &saved, model, inputs);
    return loss;
}

// Return the mean loss of a batch. Unless `d_model` is null, overwrite it with the gradient.
double batch_loss(Model *d_model, const Model *model, const int64_t *inputs, const int64_t *targets, int num_sequences) {
    float scale = 1.0f / (num_sequences * TOKENS);
    double loss = 0;
    if (d_model) memset(d_model, 0, sizeof *d_model);
    EACH(row, num_sequences) {
        loss += (VOCAB > 128 ? fused_loss : sequence_loss)(d_model, model, inputs + row * TOKENS, targets + row * TOKENS, scale);
    }
    return loss * scale;
}

// Clip the gradient's norm to 1 and multiply it by `scale`. Then take step number `step` of AdamW.
void adamw(float *restrict weights, const float *restrict gradient, float *restrict mean, float *restrict variance,
           int step, float lr, float weight_decay, float scale, float beta, double beta2) {
    const int size = sizeof(Model) / sizeof(float);
    float squares = 0;
    EACH(i, size) squares += gradient[i] * gradient[i];
    float clip = scale / fmaxf(sqrtf(squares), 1);
    float rate = lr / (1 - pow(beta, step)), correction = 1 / sqrt(1 - pow(beta2, step)), variance_weight = 1 - beta2;
    EACH(i, size) {
        float clipped = clip * gradient[i];
        mean[i] += (1 - beta) * (clipped - mean[i]);
        variance[i] += variance_weight * (clipped * clipped - variance[i]);
        float deviation = sqrtf(fmaxf(variance[i], FLT_MIN));  // the fast root of a denormal number is not finite
        weights[i] -= lr * weight_decay * weights[i] + rate * mean[i] / (deviation * correction + 1e-8f);
    }
}
